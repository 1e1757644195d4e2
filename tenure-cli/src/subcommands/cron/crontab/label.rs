//! The part of a command that the store gets, such as `manage.py send_mail --batch …`.
//!
//! Any argument of an unknown program may be a password. So we only keep words whose place or form shows that they are
//! none.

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
    if command.chars().count() <= LABEL_MAX {
        return command.to_owned();
    }
    let beginning: String = command.chars().take(LABEL_MAX - 1).collect();
    beginning + HIDDEN
}

/// The programs, scripts, tasks and names of long options in the command.
///
/// All other words are replaced by [`HIDDEN`].
pub(super) fn without_secrets(command: &str) -> String {
    // If a quote is left open, there are no words, and we show nothing of the command.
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

/// The label of the words so far, and what they say about the next word.
struct Label<'a> {
    /// The program after which the job is named.
    main_program: Option<&'a str>,
    shown: Vec<&'a str>,
    /// The next word follows an option, and so may be the value of that option.
    follows_option: bool,
    /// The next word follows a program such as `python3`.
    follows_python: bool,
    /// The next word stands where a program does, as after `&&`.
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
        // A task may be a program itself, as `rake` is in `bundle exec rake`. A script such as `manage.py` is a program
        // too.
        let may_be_program = self.expects_program || is_at_task_position || is_script || is_main_program;
        // Only a program can be a task runner. Elsewhere, `wp` or `git` may be a user's name, and we would show the
        // password after it.
        let is_task_runner = may_be_program && TASK_RUNNERS.split(' ').any(|runner| runner == file);
        // In `python -m NAME`, the name counts as a task.
        let is_module_option = word == "-m" && self.follows_python;
        let is_task = is_at_task_position && is_name(word);
        // The word after an option may be its value, whatever it looks like. Options before the first shown word do not
        // count.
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
        // The word after an option such as `-p` may be its value, but the word after `--key=value` is not. So we test
        // `file`, which is empty for a word with `=`.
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

/// The last part of a path. It is empty if the word is no plain path, such as a URL or an assignment.
fn file_name(word: &str) -> &str {
    if word.contains([':', '=', ' ']) {
        return "";
    }
    word.rsplit('/').next().unwrap_or_default()
}

fn is_script(word: &str) -> bool {
    let file = file_name(word);
    // A URL may lack its scheme, as `example.com/cron.php` does. The dots of `./` and `../` make no host.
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
