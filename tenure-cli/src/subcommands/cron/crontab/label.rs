//! The part of a command that's written to the store, such as `manage.py send_mail --batch …`.
//!
//! Any argument to an unknown program could be a password, so we only keep words whose position or form rules that out.

use super::{name, substitutions};

/// In characters.
const LABEL_MAX: usize = 120;
const HIDDEN: &str = "…";
/// Programs whose first argument names a task.
const TASK_RUNNERS: &str = "artisan bundle cake celery certbot composer console craft django-admin docker drush flask git just \
                            magento make manage.py mix npm npx occ pipenv pnpm poetry rails rake restic systemctl uv wp yarn yii";
/// Prefixes of words that are followed by a program.
const BEFORE_PROGRAM: [&str; 5] = ["&&", "|", "php", "python", "ruby"];
const SCRIPTS: [&str; 7] = [".sh", ".py", ".php", ".rb", ".js", ".pl", ".jar"];

/// The command with all its arguments, truncated to fit.
pub(super) fn whole(command: &str) -> String {
    let command = command.trim();
    if command.chars().count() <= LABEL_MAX {
        return command.to_owned();
    }
    let beginning: String = command.chars().take(LABEL_MAX - 1).collect();
    beginning + HIDDEN
}

/// Keeps the command's programs, scripts, tasks and long option names.
///
/// All other words are replaced by [`HIDDEN`], and so is everything in a command substitution or in `${…}`.
pub(super) fn without_secrets(command: &str) -> String {
    let command = &substitutions::join_expansions(&substitutions::separate(command).outside);
    // An unclosed quote yields no words, which hides the whole command.
    let words = shlex::split(command).unwrap_or_default();
    let main_program = name::program(command);
    let mut label = Label {
        main_program: main_program.as_deref(),
        shown: Vec::new(),
        follows_option: false,
        follows_python: false,
        expects_program: false,
        expects_task: false,
    };

    for word in &words {
        label.add(word);
    }

    label.shown.dedup();
    if label.shown.is_empty() { HIDDEN.to_owned() } else { whole(&label.shown.join(" ")) }
}

/// The label so far, and what we expect of the next word.
struct Label<'a> {
    /// The program that the job is named after.
    main_program: Option<&'a str>,
    shown: Vec<&'a str>,
    /// The next word may be an option's value.
    follows_option: bool,
    follows_python: bool,
    /// The next word is in command position, as after `&&`.
    expects_program: bool,
    /// The next word names a task, as after `rake`.
    expects_task: bool,
}

impl<'a> Label<'a> {
    fn add(&mut self, untrimmed_word: &'a str) {
        let word = untrimmed_word.trim_matches(['(', ')', ';']);
        let file = file_name(word);
        let has_shown_a_word = !self.shown.is_empty();
        let is_main_program = self.main_program == Some(file);
        let is_script = is_script(word);
        let is_at_task_position = self.expects_task;
        // Tasks can be programs themselves (`rake` in `bundle exec rake`), and so can scripts (`manage.py`).
        let may_be_program = self.expects_program || is_at_task_position || is_script || is_main_program;
        // Only a program can be a task runner. Elsewhere, `wp` or `git` could be a user name, and we'd reveal the
        // password after it.
        let is_task_runner = may_be_program && TASK_RUNNERS.split(' ').any(|runner| runner == file);
        // In `python -m NAME`, the name counts as a task.
        let is_module_option = word == "-m" && self.follows_python;
        let is_task = is_at_task_position && is_name(word);
        // Anything after an option may be its value. Options before the first visible word don't count.
        let may_be_option_value = has_shown_a_word && self.follows_option;
        let is_harmless_file = (is_task_runner || is_script) && !may_be_option_value;

        if is_module_option || is_task {
            self.shown.push(word);
        } else if is_main_program || is_harmless_file {
            self.shown.push(file);
        } else if has_shown_a_word {
            self.add_argument(word);
        }

        let ends_command = untrimmed_word.ends_with(';');
        let precedes_program = BEFORE_PROGRAM.iter().any(|start| file.starts_with(start));
        // A task may be followed by a program, as `exec` is in `bundle exec rake`.
        self.expects_program = ends_command || precedes_program || is_at_task_position;
        // The tasks `run` and `exec` are followed by another task, as in `npm run build`.
        let starts_further_task = is_at_task_position && ["run", "exec"].contains(&word);
        self.expects_task = (is_task_runner && !may_be_option_value) || is_module_option || starts_further_task;
        // The word after `-p` may be its value, but the word after `--key=value` isn't. That's why we test `file`,
        // which is empty if the word contains `=`.
        self.follows_option = file.starts_with('-');
        self.follows_python = file.starts_with("python");
    }

    /// Shows the name of a long option, and hides its value and every other argument.
    fn add_argument(&mut self, word: &'a str) {
        match word.split_once('=') {
            None if is_long_option(word) => self.shown.push(word),
            Some((option, _value)) if is_long_option(option) => self.shown.extend([option, HIDDEN]),
            _ => self.shown.push(HIDDEN),
        }
    }
}

/// The last path component, or an empty string if the word isn't a plain path (a URL or an assignment, say).
fn file_name(word: &str) -> &str {
    if word.contains([':', '=', ' ']) {
        return "";
    }
    word.rsplit('/').next().unwrap_or_default()
}

fn is_script(word: &str) -> bool {
    let file = file_name(word);
    // A URL may have no scheme, as in `example.com/cron.php`. The dots in `./` and `../` don't indicate a host.
    let is_url = word.split_once('/').is_some_and(|(host, _)| host.trim_start_matches('.').contains('.'));
    is_name(file) && !is_url && SCRIPTS.iter().any(|end| file.ends_with(end))
}

fn is_long_option(word: &str) -> bool {
    word.strip_prefix("--").is_some_and(is_name)
}

fn is_name(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_alphabetic())
        && word.chars().all(|c| c.is_ascii_alphanumeric() || "_-:.".contains(c))
}
