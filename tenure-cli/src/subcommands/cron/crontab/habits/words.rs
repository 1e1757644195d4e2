//! Splits a command into words and operators. This isn't a full shell parser: `shlex` handles quotes, escapes and
//! comments.

use super::wrappers::{self, file_name};

/// Each operator must come before its prefixes. `&2>` isn't a real operator, but a mistake that we look for.
const OPERATORS: [&str; 16] = ["&2>", "&>", "&&", "&", "||", "|&", "|", ">&", ">|", "<&", ">", "<", ";", "(", ")", "`"];
/// The operators that start a new command.
const BEFORE_PROGRAM: [&str; 8] = ["&&", "&", "||", "|&", "|", ";", "(", "`"];
const SHELLS: [&str; 6] = ["sh", "dash", "ash", "bash", "ksh", "zsh"];
/// Programs that run their command on a remote machine, which is the same one wherever the job runs.
const REMOTE_RUNNERS: [&str; 2] = ["ssh", "kubectl"];

#[derive(PartialEq)]
pub(super) enum Token {
    /// A word, without its quotes.
    Word(String),
    Operator(&'static str),
}

impl Token {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Word(word) => word,
            Self::Operator(operator) => operator,
        }
    }

    pub(super) fn is_operator(&self, operators: &[&str]) -> bool {
        matches!(self, Self::Operator(operator) if operators.contains(operator))
    }
}

pub(super) fn texts(tokens: &[Token]) -> Vec<&str> {
    tokens.iter().map(Token::text).collect()
}

/// The words of a command without its unquoted `$(…)` and backticks, which would hide the program in
/// `PGPASSWORD=$(cat file) pg_dump`.
pub(super) fn texts_outside_substitutions(tokens: &[Token]) -> Vec<&str> {
    let mut words: Vec<&str> = Vec::new();
    let mut open_brackets = 0;
    let mut is_in_backticks = false;
    for token in tokens {
        if token.is_operator(&["`"]) {
            is_in_backticks = !is_in_backticks;
        } else if token.is_operator(&["("]) && words.last().is_some_and(|word| word.ends_with('$')) {
            open_brackets += 1;
        } else if token.is_operator(&[")"]) && open_brackets > 0 {
            open_brackets -= 1;
        } else if open_brackets == 0 && !is_in_backticks {
            words.push(token.text());
        }
    }
    words
}

/// The text that a single shell runs.
pub(super) struct Script {
    /// The shell's name, or `None` for the crontab's SHELL.
    pub(super) shell: Option<String>,
    pub(super) tokens: Vec<Token>,
    /// The words that lead up to this text, starting with the outermost command. It's empty for the line itself.
    pub(super) runner: Vec<String>,
}

impl Script {
    /// Whether this is the line itself, rather than an argument to `-c`.
    pub(super) fn is_whole_line(&self) -> bool {
        self.runner.is_empty()
    }

    /// Whether its shell comes from another file system, so that ours says nothing about it.
    pub(super) fn is_in_container(&self) -> bool {
        self.runner.iter().any(|word| ["chroot", "docker", "docker-compose", "podman"].contains(&file_name(word)))
    }

    pub(super) fn is_in_background(&self) -> bool {
        let mut from_end = self.tokens.iter().rev();
        from_end.find(|token| !token.is_operator(&[")"]) && token.text() != "disown") == Some(&Token::Operator("&"))
    }

    /// The words of each program that runs on this machine, with its wrappers and arguments.
    pub(super) fn local_commands(&self) -> Vec<Vec<&str>> {
        let commands = self.tokens.split(|token| token.is_operator(&BEFORE_PROGRAM));
        let is_local = |word: &&str| !REMOTE_RUNNERS.contains(&file_name(word));
        commands.map(|tokens| tokens.iter().map(Token::text).take_while(is_local).collect()).collect()
    }

    /// The trailing pipelines joined by `&&`. If any of them fails, the script fails.
    pub(super) fn deciding_pipelines(&self) -> Vec<&[Token]> {
        let tokens = self.tokens.strip_suffix(&[Token::Operator(";")]).unwrap_or(&self.tokens);
        let mut pipelines = Vec::new();
        let mut start = 0;
        let mut open_brackets = 0;
        for (index, token) in tokens.iter().enumerate() {
            if token.is_operator(&["("]) || token.text() == "{" {
                open_brackets += 1;
            } else if token.is_operator(&[")"]) || token.text() == "}" {
                open_brackets -= 1;
            } else if open_brackets == 0 && token.is_operator(&["&&"]) {
                pipelines.push(&tokens[start..index]);
                start = index + 1;
            } else if open_brackets == 0 && token.is_operator(&["||", ";", "&"]) {
                pipelines.clear();
                start = index + 1;
            }
        }
        pipelines.push(&tokens[start..]);
        pipelines
    }
}

/// One pipeline of a script, and the operator after it.
pub(super) struct Step<'a> {
    pub(super) stages: Vec<&'a [Token]>,
    pub(super) then: Option<&'a str>,
}

/// Splits a script into its pipelines. Whatever is inside brackets or backticks stays in one stage.
pub(super) fn steps(tokens: &[Token]) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    let mut stages = Vec::new();
    let mut start = 0;
    let mut open_brackets = 0;
    let mut is_in_backticks = false;
    for (index, token) in tokens.iter().enumerate() {
        if token.is_operator(&["("]) || token.text() == "{" {
            open_brackets += 1;
        } else if token.is_operator(&[")"]) || token.text() == "}" {
            open_brackets -= 1;
        } else if token.is_operator(&["`"]) {
            is_in_backticks = !is_in_backticks;
        } else if open_brackets == 0 && !is_in_backticks && token.is_operator(&["|", "|&", "&&", "||", ";", "&"]) {
            stages.push(&tokens[start..index]);
            start = index + 1;
            if !token.is_operator(&["|", "|&"]) {
                steps.push(Step { stages: std::mem::take(&mut stages), then: Some(token.text()) });
            }
        }
    }

    if start < tokens.len() {
        stages.push(&tokens[start..]);
        steps.push(Step { stages, then: None });
    }
    steps
}

/// The command, followed by each script that it passes to a shell with `-c`, at any depth. A command with an unclosed
/// quote has no tokens.
pub(super) fn scripts(command: &str) -> Vec<Script> {
    let mut scripts = vec![Script { shell: None, tokens: split(command), runner: Vec::new() }];
    let mut index = 0;
    while let Some(outer) = scripts.get(index) {
        let inner: Vec<Script> = outer.local_commands().iter().filter_map(|words| inner_script(outer, words)).collect();
        scripts.extend(inner);
        index += 1;
    }
    scripts
}

/// The script in a command such as `bash -lc TEXT` or `flock FILE -c TEXT`. Any words may precede that program, because
/// we don't know every wrapper.
fn inner_script(outer: &Script, words: &[&str]) -> Option<Script> {
    (0..words.len()).find_map(|start| {
        let command = &words[start..];
        let program = file_name(command[0]);
        let (text_at, shell) = match program {
            "flock" | "tenure" => (after_command_option(wrappers::without_command(command)?)?, None),
            "su" | "runuser" => {
                let own_words = command.split(|word| *word == "--").next()?;
                let text_at = after_command_option(own_words)?;
                // Without `-s`, the user's login shell runs the text, and we can't tell which that is.
                let shell = own_words[..text_at].iter().map(|word| file_name(word)).find(|name| SHELLS.contains(name));
                (text_at, Some(shell.unwrap_or(program)))
            }
            _ if SHELLS.contains(&program) => (script_position(command)?, Some(program)),
            _ => return None,
        };

        let tokens = split(command.get(text_at)?);
        let mut runner = outer.runner.clone();
        runner.extend(words[..start + text_at].iter().map(|word| (*word).to_owned()));
        Some(Script { shell: shell.map(str::to_owned), tokens, runner })
    })
}

fn after_command_option(words: &[&str]) -> Option<usize> {
    words.iter().position(|word| ["-c", "-lc", "--command"].contains(word)).map(|option| option + 1)
}

/// The position of the first word after a shell's options, if those include `-c`.
fn script_position(command: &[&str]) -> Option<usize> {
    let mut has_text = false;
    let mut index = 1;
    while let Some(option) = command.get(index).filter(|word| word.starts_with(['-', '+'])) {
        has_text |= has_short_option(option, 'c');
        // `-o` takes the name of an option, as in `-euo pipefail`.
        index += if has_short_option(option, 'o') || has_short_option(option, 'O') { 2 } else { 1 };
    }
    has_text.then_some(index)
}

/// Whether `word` is a cluster of short options, such as `-eu`, that includes `letter`.
pub(super) fn has_short_option(word: &str, letter: char) -> bool {
    word.starts_with('-') && !word.starts_with("--") && word.contains(letter)
}

/// `shlex` doesn't know about operators or report which words were quoted. So we pad anything that looks like an
/// operator with spaces, which only makes it a separate word if it's neither quoted nor escaped. NUL bytes, which can't
/// occur in a crontab, mark the padding for removal.
pub(super) fn split(text: &str) -> Vec<Token> {
    let mut spaced = String::new();
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        if let Some(operator) = OPERATORS.iter().find(|operator| rest.starts_with(**operator)) {
            spaced += &format!(" \0{operator}\0 ");
            rest = &rest[operator.len()..];
        } else {
            spaced.push(letter);
            rest = &rest[letter.len_utf8()..];
        }
    }
    shlex::split(&spaced).unwrap_or_default().iter().map(|word| to_token(word)).collect()
}

/// Each operator in a [masked](super::super::substitutions::mask) command, with its position.
pub(super) fn operators(masked: &str) -> Vec<(usize, &'static str)> {
    let mut found = Vec::new();
    let mut next = 0;
    for (position, _) in masked.char_indices() {
        if position >= next
            && let Some(operator) = OPERATORS.iter().find(|operator| masked[position..].starts_with(**operator))
        {
            found.push((position, *operator));
            next = position + operator.len();
        }
    }
    found
}

fn to_token(word: &str) -> Token {
    let between_marks = word.strip_prefix('\0').and_then(|rest| rest.strip_suffix('\0'));
    match OPERATORS.iter().find(|operator| Some(**operator) == between_marks) {
        Some(operator) => Token::Operator(operator),
        None => Token::Word(word.replace(" \0", "").replace("\0 ", "").replace('\0', "")),
    }
}
