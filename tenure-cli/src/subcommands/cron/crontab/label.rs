//! The part of a command that the store gets, such as `manage.py send_mail --batch …`.
//!
//! Any argument of an unknown program may be a password. So we only keep words whose place or form shows that they are none.

use super::name;

/// The longest label, in characters.
const LABEL_MAX: usize = 120;
const HIDDEN: &str = "…";
/// Programs whose first argument names a task.
const TASK_RUNNERS: &str = "artisan bundle cake celery certbot composer console craft django-admin docker drush flask git just \
                            magento make manage.py mix npm npx occ pipenv pnpm poetry rails rake restic systemctl uv wp yarn yii";
/// The beginnings of the words after which a program stands.
const BEFORE_PROGRAM: [&str; 5] = ["&&", "|", "php", "python", "ruby"];
const SCRIPTS: [&str; 7] = [".sh", ".py", ".php", ".rb", ".js", ".pl", ".jar"];

/// The command with all its arguments, as far as it fits.
pub(super) fn whole(command: &str) -> String {
    let command = command.trim();
    match command.chars().nth(LABEL_MAX) {
        Some(_) => command.chars().take(LABEL_MAX - 1).chain(HIDDEN.chars()).collect(),
        None => command.to_owned(),
    }
}

/// The programs, scripts, tasks and names of long options in the command.
pub(super) fn without_secrets(command: &str) -> String {
    let (words, program) = (shlex::split(command).unwrap_or_default(), name::program(command));
    let (mut shown, mut expects_task, mut previous) = (Vec::new(), false, "");
    let mut expects_program = false;
    for written in &words {
        let word = written.trim_matches(['(', ')', ';']);
        let file = word.rsplit('/').next().filter(|_| !word.contains([':', '=', ' '])).unwrap_or_default();
        let is_url = word.split_once('/').is_some_and(|(host, _)| host.trim_start_matches('.').contains('.'));
        let is_script = is_name(file) && !is_url && SCRIPTS.iter().any(|end| file.ends_with(end));
        // Elsewhere, a word such as `wp` or `git` may be a user, whose password follows.
        let is_program = expects_program || expects_task || is_script || program.as_deref() == Some(file);
        let is_runner = is_program && TASK_RUNNERS.split(' ').any(|runner| runner == file);
        let is_module = word == "-m" && previous.starts_with("python");
        let option = word.split('=').next().filter(|option| option.strip_prefix("--").is_some_and(is_name));
        // The word after an option may be its value, whatever it looks like.
        let may_be_value = previous.starts_with('-') && !shown.is_empty();
        match option {
            _ if is_module || (expects_task && is_name(word)) => shown.push(word),
            _ if program.as_deref() == Some(file) || ((is_runner || is_script) && !may_be_value) => shown.push(file),
            _ if shown.is_empty() => {}
            Some(option) if option == word => shown.push(option),
            Some(option) => shown.extend([option, HIDDEN]),
            None => shown.push(HIDDEN),
        }
        expects_program =
            expects_task || written.ends_with(';') || BEFORE_PROGRAM.iter().any(|start| file.starts_with(start));
        expects_task = (is_runner && !may_be_value) || is_module || (expects_task && ["run", "exec"].contains(&word));
        previous = file;
    }
    shown.dedup();
    if shown.is_empty() { HIDDEN.to_owned() } else { whole(&shown.join(" ")) }
}

fn is_name(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_alphabetic())
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "_-:.".contains(c))
}
