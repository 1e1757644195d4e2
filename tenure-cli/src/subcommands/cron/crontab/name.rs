//! The default name of a job, such as `shop/backup.sh-5c1f09ab`.
//!
//! Machines with different versions must compute the same name, or each of them runs the job. So this rule can never change.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

/// Commands that only prepare the real one.
const PRELUDES: [&str; 10] = ["cd", "if", ".", "source", "export", "set", "sleep", "test", "[", "command"];
/// Words whose first argument says more than their own name.
const RUNNERS: [&str; 11] = ["then", "sh", "bash", "env", "exec", "nice", "node", "perl", "php", "python", "ruby"];
/// Programs that start the command behind their own arguments: the name, the options without a value, and those with a number.
const WRAPPERS: [(&str, &[&str], &[&str]); 7] = [
    ("chronic", &["-e", "-v"], &[]),
    ("env", &["-i"], &[]),
    ("flock", &["-n", "-x", "-s", "-o", "-xn", "-nx", "--nonblock"], &["-w", "-E"]),
    ("ionice", &["-t"], &["-c", "-n"]),
    ("nice", &[], &["-n", "-"]),
    ("nohup", &[], &[]),
    ("timeout", &["-v", "--foreground", "--preserve-status"], &["-k", "-s"]),
];

/// Makes the names of one file's jobs.
pub(super) struct Namer {
    app: String,
    /// The variables so far. Without a name for the application, they are our best way to tell two applications apart.
    variables: Option<SipHasher13>,
}

impl Namer {
    pub(super) fn of_app(app: &str) -> Self {
        Self { app: app.to_owned(), variables: None }
    }

    pub(super) fn of_file(stem: &str) -> Self {
        Self { app: plain(stem).unwrap_or_else(|| "crontab".to_owned()), variables: Some(SipHasher13::new()) }
    }

    /// Whether many applications would get the same first part.
    pub(super) fn is_common(&self) -> bool {
        self.variables.is_some() && ["crontab", "cron", "cronjobs", "jobs", "root"].contains(&self.app.as_str())
    }

    pub(super) fn variable(&mut self, name: &str, value: &str) {
        // These do not change what a command does. Machines whose zones differ must notice that, and not run two jobs.
        if let Some(hasher) = &mut self.variables
            && !["CRON_TZ", "MAILTO", "MAILFROM", "TENURE_STORE"].contains(&name)
        {
            hasher.write(format!("{name}={value}\n").as_bytes());
        }
    }

    /// `when` and `rest` are the two parts of the line, and `command` is the rest without its input.
    pub(super) fn name(&self, when: &str, rest: &str, command: &str) -> String {
        let mut hasher = self.variables.unwrap_or_default();
        hasher.write(when.to_lowercase().as_bytes());
        rest.split_whitespace().for_each(|word| hasher.write(format!(" {word}").as_bytes()));
        format!("{}/{}-{:08x}", self.app, program(command).as_deref().unwrap_or("job"), hasher.finish() >> 32)
    }
}

/// The program or the script that a command runs. Other arguments may be secrets, and must not reach the store.
pub(super) fn program(command: &str) -> Option<String> {
    let words = shlex::split(command)?;
    let parts = words.split_inclusive(|word| word == "&&" || word == "||" || word.ends_with(';'));
    let mut parts = parts.map(|part| {
        let all: Vec<&str> = part.iter().map(|word| word.trim_matches(['(', ')', ';'])).collect();
        let mut words = &all[..];
        while let Some(inner) = wrapped(words) {
            words = inner;
        }
        words.iter().copied().filter(|word| !word.is_empty() && !word.contains(['=', '>'])).collect::<Vec<_>>()
    });
    let words = parts.find(|words| words.first().is_some_and(|first| !PRELUDES.contains(first)))?;
    let files = words.iter().take_while(|word| !word.starts_with('-')).filter_map(|word| word.rsplit('/').next());
    let is_runner = |file: &&str| RUNNERS.contains(&file.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'));
    plain(files.clone().find(|file| !is_runner(file)).or(files.last())?)
}

/// The command that a wrapper starts. `None` at any word that we do not know, because we could take an argument for the program.
fn wrapped<'a, 'w>(words: &'a [&'w str]) -> Option<&'a [&'w str]> {
    let is_plain = |word: &str| word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-~".contains(c));
    let is_number = |word: &str| is_plain(word) && word.starts_with(|c: char| c.is_ascii_digit());
    let (first, mut rest) = words[words.iter().position(|word| !word.contains('='))?..].split_first()?;
    let (name, flags, options) = WRAPPERS.iter().find(|(name, ..)| first.rsplit('/').next() == Some(name))?;
    while let Some((word, more)) = rest.split_first().filter(|(word, _)| word.starts_with('-')) {
        let has_its_number = options.iter().any(|option| word.strip_prefix(option).is_some_and(is_number));
        rest = match more {
            _ if flags.contains(word) || has_its_number => more,
            [value, more @ ..] if options.contains(word) && is_number(value) => more,
            _ => return None,
        };
    }
    let command = match (*name, rest) {
        ("timeout", [time, command @ ..]) if is_number(time) => command,
        ("flock", [file, command @ ..]) if is_plain(file) => command,
        ("timeout" | "flock", _) => return None,
        _ => rest,
    };
    command.first().filter(|word| !word.starts_with('-') && !word.contains(['<', '>'])).map(|_| command)
}

/// The first characters of a word, as far as they need no quotes in a shell or a URL.
fn plain(word: &str) -> Option<String> {
    let chars = word.chars().skip_while(|c| !c.is_ascii_alphanumeric());
    let plain: String = chars.take_while(|c| c.is_ascii_alphanumeric() || "._-".contains(*c)).take(40).collect();
    Some(plain).filter(|plain| !plain.is_empty())
}
