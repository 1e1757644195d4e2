//! Starts this test program again, as a child process with a role.
//!
//! The parent starts a [`Role`], and gets a [`Process`]. The child asks for its [`role`]: first thing in its own `main`, or with
//! libtest in an ignored test that [`Role::in_test`] names. The child's errors go to the parent's standard error.

use std::fmt::Display;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

pub use rustix::process::Signal;
use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, waitid};

use crate::eventually;

/// The role and its arguments are in a variable, because libtest would take arguments for filters.
const VARIABLE: &str = "TESTKIT_CHILD";
const SEPARATOR: &str = "\x1f";
/// A child may do all the work of a test, so it gets more time than one event does.
const LIFETIME: Duration = Duration::from_secs(600);

/// The role of this process and its arguments, if a test has started it as a child.
pub fn role() -> Option<(String, Vec<String>)> {
    let text = std::env::var(VARIABLE).ok()?;
    let mut words = text.split(SEPARATOR).map(str::to_owned);
    Some((words.next()?, words.collect()))
}

/// Waits until the parent calls [`Process::proceed`]. Returns `false` if the parent has closed the input, or has ended.
pub fn wait_for_parent() -> bool {
    std::io::stdin().read_line(&mut String::new()).is_ok_and(|length| length > 0)
}

/// A child that is not started yet.
#[derive(Debug)]
#[must_use]
pub struct Role {
    words: Vec<String>,
    test: Option<&'static str>,
    wrapper: Option<Command>,
}

impl Role {
    /// A child that gets this name from [`role`].
    pub fn new(name: &str) -> Self {
        Self { words: vec![name.to_owned()], test: None, wrapper: None }
    }

    /// Adds an argument.
    pub fn arg(mut self, argument: impl Display) -> Self {
        self.words.push(argument.to_string());
        self
    }

    /// For a program with libtest: the child runs only the ignored test with this full name.
    pub fn in_test(self, name: &'static str) -> Self {
        Self { test: Some(name), ..self }
    }

    /// Lets another program start the child, such as a shell. The wrapper gets the child's command line as its last arguments.
    /// The [`Process`] is then the wrapper.
    pub fn through(self, wrapper: Command) -> Self {
        Self { wrapper: Some(wrapper), ..self }
    }

    /// Starts the child.
    pub fn start(mut self) -> Process {
        let program = std::env::current_exe().expect("this program has a path");
        let mut alone = Command::new(&program);
        let command = self.wrapper.as_mut().map_or(&mut alone, |wrapper| wrapper.arg(&program));
        if let Some(test) = self.test {
            // Without `--quiet`, libtest may put the test's name in front of the child's first line.
            command.args(["--exact", test, "--ignored", "--nocapture", "--quiet"]);
        }
        command.env(VARIABLE, self.words.join(SEPARATOR)).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("this program starts again");
        let output = BufReader::new(child.stdout.take().expect("it is a pipe"));
        let lines = Arc::<Mutex<Vec<String>>>::default();
        let read = lines.clone();
        let reader = spawn(move || {
            output.lines().map_while(Result::ok).for_each(|line| read.lock().expect("no poison").push(line));
        });
        Process { child, test: self.test, lines, heard: 0, reader }
    }
}

/// A child process. Dropping it kills it (SIGKILL), and waits until it is gone.
#[derive(Debug)]
pub struct Process {
    child: Child,
    test: Option<&'static str>,
    lines: Arc<Mutex<Vec<String>>>,
    /// How many lines `hear` has used or skipped.
    heard: usize,
    reader: JoinHandle<()>,
}

impl Process {
    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits for the child's next line that begins with `prefix`, and returns the rest of that line. It skips other lines.
    /// Returns `None` if the output ends first.
    #[must_use]
    pub fn hear(&mut self, prefix: &str) -> Option<String> {
        let mut rest = None;
        eventually(&format!("a child prints {prefix:?}"), || {
            let has_ended = self.reader.is_finished();
            let lines = self.lines.lock().expect("no poison");
            let mut new = lines[self.heard..].iter().inspect(|_| self.heard += 1);
            rest = new.find_map(|line| line.strip_prefix(prefix)).map(str::to_owned);
            rest.is_some() || has_ended
        });
        rest
    }

    /// Whether this line has arrived from the child.
    pub fn has_printed(&self, line: &str) -> bool {
        self.lines.lock().expect("no poison").iter().any(|printed| printed == line)
    }

    /// Lets the child return from one call of [`wait_for_parent`].
    pub fn proceed(&mut self) {
        writeln!(self.child.stdin.as_mut().expect("the input is open")).expect("the child lives");
    }

    /// Closes the child's standard input.
    pub fn close_input(&mut self) {
        self.child.stdin = None;
    }

    /// Sends a signal, unless the child has ended. After SIGSTOP, it waits until all threads of the child have stopped.
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        let state = |options| waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | options);
        // The pid of a child that has ended may belong to another process.
        if let Ok(None) = state(WaitIdOptions::NOHANG) {
            kill_process(pid, signal).expect("a child can be signalled");
            if signal == Signal::STOP {
                state(WaitIdOptions::STOPPED).expect("a child can be waited for");
            }
        }
    }

    /// Whether the child has not ended yet.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("a child can be waited for").is_none()
    }

    /// Waits until the child ends.
    ///
    /// # Panics
    ///
    /// After ten minutes, or if the test of [`Role::in_test`] does not exist. libtest reports that as a success.
    pub fn wait(&mut self) -> ExitStatus {
        let start = Instant::now();
        while self.is_running() {
            assert!(start.elapsed() < LIFETIME, "a child did not end within {LIFETIME:?}");
            sleep(Duration::from_millis(5));
        }
        if let Some(test) = self.test {
            eventually("the output of a child ends", || self.reader.is_finished());
            assert!(!self.has_printed("running 0 tests"), "there is no ignored test {test}");
        }
        self.child.wait().expect("the child has ended")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
