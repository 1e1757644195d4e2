//! The syntax of one line of a crontab, as Debian's cron reads it.

use tenure::job::internals::Schedule;

/// Programs to which people give input with `%`.
const INPUT_READERS: [&str; 12] =
    ["bash", "cat", "mail", "mailx", "mutt", "mysql", "psql", "sendmail", "sh", "sqlite3", "tee", "wall"];

pub(super) enum Line<'a> {
    /// An empty line, or a comment that is not for us.
    Nothing,
    /// The text after `# tenure:`.
    Options(&'a str),
    Variable(&'a str, &'a str),
    Job {
        when: String,
        rest: &'a str,
    },
}

pub(super) fn read(line: &str) -> Result<Line<'_>, String> {
    let line = line.trim_start();
    if let Some(comment) = line.strip_prefix('#') {
        let options = comment.split_once(':').filter(|(word, _)| word.trim().eq_ignore_ascii_case("tenure"));
        return Ok(options.map_or(Line::Nothing, |(_, options)| Line::Options(options)));
    }
    if line.is_empty() {
        return Ok(Line::Nothing);
    }
    if let Some((name, value)) = line.split_once('=')
        && let Some(name) = unquoted(name.trim_end()).filter(|name| !name.is_empty())
        && !name.contains(char::is_whitespace)
    {
        let value = unquoted(value.trim());
        return value.map(|value| Line::Variable(name, value)).ok_or_else(|| {
            format!("the value of {name} begins with a quote, but does not end at the matching one. Quote all of it")
        });
    }
    let (when, rest) = line.split_at(schedule_length(line));
    // The message quotes nothing, because such a line may hold a password.
    if when.is_empty() {
        return Err("this is neither a variable nor a job. Write NAME=VALUE, or five fields and a command".to_owned());
    }
    Ok(Line::Job { when: when.split_whitespace().collect::<Vec<_>>().join(" "), rest: rest.trim_start() })
}

/// Whether a comment was probably meant as `# tenure: NAME OPTIONS`. To read it so would rename a job that is in use.
pub(super) fn resembles_options(comment: &str) -> bool {
    let text = comment.trim_start_matches('\u{feff}').trim_start().trim_start_matches('#').trim_start().to_lowercase();
    let (word, rest) = text.split_at(text.find(|c: char| !c.is_alphabetic()).unwrap_or(text.len()));
    let is_similar = word.starts_with("te") && word.len() >= 5 && word.chars().all(|c| "tenure".contains(c));
    let words: Vec<&str> = rest.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).collect();
    // A sentence about tenure has more words.
    is_similar && (words.len() == 1 || words.iter().take(2).any(|word| word.starts_with('-')))
}

/// `None` if the text begins with a quote and does not end at the next one.
fn unquoted(text: &str) -> Option<&str> {
    let Some(quote) = text.chars().next().filter(|first| ['"', '\''].contains(first)) else { return Some(text) };
    text[1..].strip_suffix(quote).filter(|inner| !inner.contains(quote))
}

/// Where the schedule ends, in bytes.
fn schedule_length(line: &str) -> usize {
    if line.starts_with("cron(") || line.starts_with("rate(") {
        return line.find(')').map_or(0, |end| end + 1);
    }
    let is_duration = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_digit())
            && word.trim_end_matches(['d', 'h', 'm', 's']).parse::<f64>().is_ok()
    };
    let is_field = |word: &str| {
        let is_path = word.starts_with('/') && !word[1..].starts_with(|c: char| c.is_ascii_digit());
        !is_path && !word.starts_with('-') && word.chars().all(|c| c.is_alphanumeric() || "*?,-/#+~()–".contains(c))
    };
    let first = line.split_whitespace().next().unwrap_or_default();
    let belongs = |(index, word): &(usize, &str)| match index {
        0 => word.starts_with('@') || (is_field(word) && word.starts_with(|c: char| !c.is_alphabetic() || c == 'H')),
        _ if first.eq_ignore_ascii_case("@every") => is_duration(word) || (*index == 1 && is_field(word)),
        _ if first.starts_with('@') => false,
        1..5 => is_field(word),
        // With seconds or a year, the last field would otherwise run as the command, and the others would be misread.
        5..7 => Schedule::is_last_field(word),
        _ => false,
    };
    let words = line.split_whitespace().enumerate().take_while(belongs);
    words.fold(0, |end, (_, word)| end + line[end..].find(word).unwrap_or(0) + word.len())
}

/// The command and its input. The first `%` separates them, and each further one is a line break.
pub(super) fn command_and_input(rest: &str) -> (String, Option<String>) {
    let (mut command, mut input, mut chars) = (String::new(), String::new(), rest.chars().peekable());
    loop {
        let Some(c) = chars.next() else { return (command, None) };
        match c {
            '%' => break,
            '\\' => command.push(chars.next_if(|next| ['%', '\\'].contains(next)).unwrap_or(c)),
            _ => command.push(c),
        }
    }
    while let Some(c) = chars.next() {
        match c {
            '%' => input.push('\n'),
            '\\' => input.push(chars.next_if_eq(&'%').unwrap_or(c)),
            _ => input.push(c),
        }
    }
    if !input.is_empty() && !input.ends_with('\n') {
        input.push('\n');
    }
    (command, Some(input))
}

/// Whether the `%` after this command was probably meant as a percent sign.
pub(super) fn is_cut_by_mistake(command: &str, input: &str) -> bool {
    // The cut has left a quote open.
    let Some(words) = shlex::split(command) else { return true };
    // The cut is in a comment of the shell, where a further word changes nothing.
    if shlex::split(&format!("{command} word")).as_ref() == Some(&words) {
        return false;
    }
    let is_open = command.matches(['(', '{']).count() > command.matches([')', '}']).count()
        || command.matches('`').count() % 2 == 1;
    let last = command.rsplit(char::is_whitespace).next().unwrap_or_default();
    let is_in_value = last.contains("://") || last.contains('=') || last.starts_with(['-', '+']);
    let reads_input = super::name::program(command).is_some_and(|program| INPUT_READERS.contains(&program.as_str()));
    input.is_empty() || is_open || is_in_value || !reads_input
}

/// Whether the command seems to start a tenure that takes the lock of that name.
pub(super) fn takes_lock(command: &str, name: &str) -> bool {
    let words: Vec<_> = command.split_whitespace().map(|word| word.trim_matches(['"', '\'', '(', ';'])).collect();
    words.split(|word| word.rsplit('/').next() == Some("tenure")).skip(1).any(|arguments| {
        let own = arguments.iter().take_while(|word| !["--", "-c", "&&", "||", "|"].contains(word));
        own.skip_while(|word| !["run", "try", "lead", "acquire"].contains(word)).skip(1).any(|word| *word == name)
    })
}
