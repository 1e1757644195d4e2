//! Work that runs in the background by mistake, and work that should run there but doesn't.

use super::shell::features::{Feature, Features, is_like_sh};
use super::words::{Script, Token, operators, texts};
use super::{Job, Line, advice_to_keep_name};

/// Commands that run every minute and start a web framework's due tasks, in Laravel, Crunz, Yii, Magento and Symfony
/// bundles.
const DISPATCHERS: [&str; 3] = ["schedule:run", "schedule/run", "cron:run"];
const SHELL_OPERATORS: &str = ";&|<>()";

/// The feature that the redirections in a masked command need. `2&>1` doesn't count, because it's a typo that would send
/// the output to a file named 1.
pub(super) fn redirection_in(masked: &str) -> Option<Feature> {
    let masked = masked.replace(" 2&>1", "");
    if masked.contains("&>>") {
        return Some(Feature::AppendingRedirection);
    }
    operators(&masked).iter().any(|(_, operator)| *operator == "&>").then_some(Feature::Redirection)
}

/// Finds a redirection whose `&` backgrounds the work. `shell.rs` takes care of a `&>` in the line itself.
pub(super) fn ampersand_redirect(line: &Line<'_>, features: &mut Features) -> Option<String> {
    let (mistake, cure) = foreground_scripts(line).find_map(|script| {
        let shell = script.shell.as_deref().unwrap_or(line.job.shell());
        let is_dash = |features: &mut Features| {
            !script.is_in_container() && is_like_sh(shell) && !features.has(shell, Feature::Redirection)
        };
        if script.tokens.contains(&Token::Operator("&2>")) {
            let cure = "Write `2> FILE`, and `&` at the end only if the job should run in the background";
            Some(("the shell reads `&2>` as `&` and `2>`", cure))
        } else if has_misspelt_redirection(script) && is_dash(features) {
            Some(("`2&>1` is a misspelt `2>&1`, whose `&` ends the command", "Write `> FILE 2>&1`"))
        } else if !script.is_whole_line() && script.tokens.contains(&Token::Operator("&>")) && is_dash(features) {
            Some(("the shell after `-c` reads `&>` as `&` and `>`", "Write `> FILE 2>&1`, or `>> FILE 2>&1` to append"))
        } else {
            None
        }
    })?;
    Some(format!(
        "{mistake}. The work then runs in the background without its lock, and each failure counts as a success. {cure}{}",
        advice_to_keep_name(line.job)
    ))
}

/// Warns about `docker exec app sh -c './work &> log'`.
pub(super) fn redirect_in_container(line: &Line<'_>) -> Option<String> {
    let may_be_dash =
        |script: &Script| script.is_in_container() && matches!(script.shell.as_deref(), Some("sh" | "dash"));
    foreground_scripts(line).find(|script| may_be_dash(script) && script.tokens.contains(&Token::Operator("&>")))?;
    Some(format!(
        "the container's sh may be dash, which reads `&>` as `&` and `>`, and runs the work in the background without its \
         lock. Write `> FILE 2>&1`, or `>> FILE 2>&1` to append{}",
        advice_to_keep_name(line.job)
    ))
}

fn foreground_scripts<'a>(line: &'a Line<'_>) -> impl Iterator<Item = &'a Script> {
    line.scripts.iter().filter(|script| !line.is_in_background() && !script.is_in_background())
}

fn has_misspelt_redirection(script: &Script) -> bool {
    texts(&script.tokens).windows(3).any(|three| three == ["2", "&>", "1"])
}

/// Warns if one of the [`DISPATCHERS`] runs in the foreground, where a long task would make it miss the following
/// minutes. To avoid the warning, it must run in the background with its output redirected.
pub(super) fn dispatcher(job: &Job) -> Option<String> {
    // Splitting and rejoining strips a trailing comment. It fails on an unclosed quote.
    let command = match shlex::split(&job.written_command) {
        Some(words) => words.join(" "),
        None => job.written_command.clone(),
    };
    // `shlex` doesn't split on operators, which needn't have spaces around them: `schedule:run>/dev/null`.
    let mut pieces = command.split(|letter: char| letter.is_whitespace() || SHELL_OPERATORS.contains(letter));
    let dispatcher = pieces.find(|piece| DISPATCHERS.contains(piece))?;

    let is_in_background = command.ends_with('&');
    let is_redirected = command.split_once(dispatcher).is_some_and(|(_, rest)| redirects_all_output(rest));
    if is_in_background && is_redirected {
        return None;
    }

    Some(format!(
        "{dispatcher} starts the tasks that are due in the current minute. Each run waits for the previous one, so a \
         long task makes it skip the following minutes. End the line with `>> /dev/null 2>&1 &`, so that the run ends \
         immediately. Unless its output is redirected, a background dispatcher is killed if it prints after \
         `tenure cron` has stopped{}",
        advice_to_keep_name(job)
    ))
}

/// Whether these words redirect both stdout and stderr. `&>` does not count, because `/bin/sh` may read it as `&` and
/// `>`.
fn redirects_all_output(words: &str) -> bool {
    let mut redirects_stdout = false;
    let mut redirects_stderr = false;
    for word in words.split_whitespace() {
        if word.starts_with("2>&1") {
            // This copies stdout's current target, so it only counts if stdout was redirected first.
            redirects_stderr = redirects_stdout;
        } else if word.starts_with("2>") {
            redirects_stderr = true;
        } else if word.contains('>') && !word.contains("&>") {
            redirects_stdout = true;
        }
    }
    redirects_stdout && redirects_stderr
}
