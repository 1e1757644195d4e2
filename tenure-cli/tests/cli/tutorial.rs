//! Types `docs/tutorial.md` into two terminals, and expects the output that the page shows.
//!
//! Tier: ci.

use std::path::Path;
use std::process::Command;

use crate::support::eventually;
use crate::support::pty::Pty;

const PAGE: &str = include_str!("../../../docs/tutorial.md");
const PROMPT: &str = "ready$ ";

struct Terminal {
    pty: Pty,
    /// How many bytes of the output are matched already.
    matched: usize,
}

impl Terminal {
    fn open(home: &Path) -> Self {
        let programs = Path::new(env!("CARGO_BIN_EXE_tenure")).parent().unwrap();
        let mut bash = Command::new("bash");
        bash.args(["--norc", "--noediting", "+o", "history", "-i"]);
        bash.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        bash.env("HOME", home).env("PS1", PROMPT).env_remove("PROMPT_COMMAND");
        bash.env("TERM", "xterm").env("NO_COLOR", "1").env("LC_ALL", "C");
        Self { pty: Pty::start(&bash), matched: 0 }
    }

    /// Waits for that text after the last match. `…` stands for any text.
    fn expect(&mut self, text: &str) {
        for part in text.split('…') {
            eventually(&format!("the terminal shows {part:?}"), || {
                let Some(start) = self.pty.seen()[self.matched..].find(part) else { return false };
                self.matched += start + part.len();
                true
            });
        }
    }

    fn run(&mut self, command: &str) {
        self.expect(PROMPT);
        self.pty.type_in(&format!("{command}\n"));
    }

    /// A line of a transcript is a command, Ctrl-Z, an amount to type, or output.
    fn play(&mut self, line: &str) {
        if let Some(command) = line.strip_prefix("$ ") {
            self.run(command);
        } else if line == "^Z" {
            self.pty.type_in("\x1a");
        } else if line.parse::<u32>().is_ok() {
            self.pty.type_in(&format!("{line}\n"));
        } else {
            self.expect(line);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The test harness only shows this after a failure.
        println!("{}", self.pty.seen());
    }
}

/// Plays each block of code whose first line names a terminal.
fn follow(text: &str) {
    let home = tempfile::tempdir().unwrap();
    let mut terminals = [Terminal::open(home.path()), Terminal::open(home.path())];

    for block in text.split("```").skip(1).step_by(2) {
        let (language, block) = block.split_once('\n').unwrap();
        let (title, code) = block.split_once('\n').unwrap();
        let chosen = match title {
            "# terminal 1" => 0..1,
            "# terminal 2" => 1..2,
            "# both terminals" => 0..2,
            _ if language == "console" => panic!("no terminal is named in {title:?}"),
            _ => continue,
        };
        for terminal in &mut terminals[chosen] {
            if language == "sh" {
                terminal.run(code.trim_end());
                continue;
            }
            for line in code.lines() {
                terminal.play(line);
            }
        }
    }

    for terminal in &mut terminals {
        terminal.expect(PROMPT);
    }
}

#[test]
fn the_tutorial_works_without_a_server() {
    let (without_server, _) = PAGE.split_once("\n## 5.").unwrap();
    follow(without_server);
}

#[test]
fn the_tutorial_works_on_redis() {
    let redis = testkit::Redis::start();
    let (set_up, rest) = PAGE.split_once("\n## 1.").unwrap();
    let (steps, switch) = rest.split_once("\n## 5.").unwrap();
    let (before_url, after_url) = switch.split_once("redis://127.0.0.1:6390").unwrap();

    follow(&[set_up, before_url, &redis.url(), after_url, steps].concat());
    assert_eq!(redis.command(&["EXISTS", "tenure:clock"]).trim(), ":1", "Redis has granted the locks");
}
