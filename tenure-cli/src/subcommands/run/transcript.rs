//! The tail of a command's output, as stored. A redrawn line, such as a progress bar, only keeps its last state.
//!
//! Only the last line ever changes, which `tenure jobs logs --follow` relies on. Anything but UTF-8 text is kept as it
//! is, because a carriage return in binary data redraws nothing.

use std::iter::repeat_n;
use std::mem::take;

use tenure::internals::job::{Log, MAX_LOG};

const BELL: u8 = 0x07;
const BACKSPACE: u8 = 0x08;
const ESCAPE: u8 = 0x1b;
/// How many bytes around a redraw are inspected to tell text from binary data.
const CONTEXT: usize = 256;
/// A longer line can't be a progress bar, so it isn't kept open for a redraw.
const MAX_OPEN_LINE: usize = 4_096;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stream {
    #[default]
    Stdout,
    Stderr,
}

#[derive(Clone, Default)]
pub(super) struct Transcript {
    /// The last bytes that can no longer change.
    settled: Vec<u8>,
    /// How many bytes came before `settled`.
    dropped: u64,
    /// The unfinished last line, including its cursor movements.
    open_line: Vec<u8>,
    /// The stream that wrote last.
    stream: Stream,
    /// How many bytes have settled since the other stream last wrote.
    settled_from_stream: usize,
}

impl Transcript {
    pub(super) fn add(&mut self, bytes: &[u8], stream: Stream) {
        if bytes.is_empty() {
            return;
        }
        if stream != self.stream {
            // One stream's progress bar must not erase the other's message.
            self.close_line();
            self.stream = stream;
            self.settled_from_stream = 0;
        }

        let mut new = take(&mut self.open_line);
        new.extend(bytes);
        let context = last(&self.settled, CONTEXT);
        let is_cut = context.len() < self.settled.len();
        let context = if is_cut { without_cut_character(context) } else { context };
        if !is_text(&[context, &new].concat()) {
            self.settle(&new);
            return;
        }

        let open_from = new.iter().rposition(|&byte| byte == b'\n').map_or(0, |line_end| line_end + 1);
        let (lines, open_line) = new.split_at(open_from);
        if may_redraw(lines) {
            for line in lines.split_inclusive(|&byte| byte == b'\n') {
                let (text, line_end) = split_line_end(line);
                let Line { text, is_redrawn, .. } = Line::drawn_by(text);
                self.settle(&text);
                self.settle(if is_redrawn { b"\n" } else { line_end });
            }
        } else {
            self.settle(lines);
        }

        // A short line stays as it was written, in case it turns out to be the start of binary data.
        self.open_line = if open_line.len() > CONTEXT { without_old_states(open_line) } else { open_line.to_vec() };
        if self.open_line.len() > MAX_OPEN_LINE {
            let line = take(&mut self.open_line);
            self.settle(&line);
        }
    }

    pub(super) fn log(&self) -> Log {
        let all = [&self.settled[..], &self.state_of_open_line()].concat();
        Log { tail: last(&all, MAX_LOG).to_vec().into(), printed: self.dropped + all.len() as u64, is_final: false }
    }

    /// Returns the last `limit` bytes as text.
    pub(super) fn text(&self, limit: usize) -> String {
        String::from_utf8_lossy(last(&self.log().tail, limit)).into_owned()
    }

    /// Removes and returns any trailing stderr output.
    pub(super) fn take_stderr_at_end(&mut self) -> Vec<u8> {
        if self.stream != Stream::Stderr {
            return Vec::new();
        }
        self.close_line();
        let start = self.settled.len().saturating_sub(take(&mut self.settled_from_stream));
        self.settled.split_off(start)
    }

    fn state_of_open_line(&self) -> Vec<u8> {
        let (text, _) = split_line_end(&self.open_line);
        Line::drawn_by(text).text
    }

    fn close_line(&mut self) {
        self.settle(&self.state_of_open_line());
        self.open_line.clear();
    }

    fn settle(&mut self, bytes: &[u8]) {
        self.settled.extend(bytes);
        self.settled_from_stream = self.settled_from_stream.saturating_add(bytes.len());
        // Trimming after every line would move the whole buffer each time.
        if self.settled.len() > 2 * MAX_LOG {
            let excess = self.settled.len() - MAX_LOG;
            self.settled.drain(..excess);
            self.dropped += excess as u64;
        }
    }
}

/// The last state of a line.
struct Line {
    text: Vec<u8>,
    characters_after_cursor: usize,
    /// Whether the cursor has returned to the start of the line.
    is_redrawn: bool,
}

impl Line {
    /// Unlike on a terminal, new text replaces the whole rest of the line, so that no piece of a progress bar sticks to
    /// a shorter message. A line that's cleared but not written again keeps its text.
    fn drawn_by(bytes: &[u8]) -> Self {
        let mut text = Vec::new();
        // Where each character starts in `text`. Escape sequences don't count, because they take up no column.
        let mut columns = Vec::new();
        let mut column: usize = 0;
        let mut is_redrawn = false;
        let mut rest = bytes;
        while !rest.is_empty() {
            let (token, after) = rest.split_at(length_of_token(rest));
            rest = after;
            match token {
                // A script with Windows line ends causes errors such as "deploy\r: not found".
                b"\r" if column > 0 && !is_redrawn && rest.starts_with(b": ") => text.extend(token),
                b"\r" | b"\x1b[G" | b"\x1b[0G" | b"\x1b[1G" => {
                    column = 0;
                    is_redrawn = true;
                }
                [BACKSPACE] => column = column.saturating_sub(1),
                // These only clear the line for the redraw.
                b"\x1b[2K" => {}
                b"\x1b[K" | b"\x1b[0K" if is_redrawn => {}
                // A colour code draws nothing, so it doesn't replace the line.
                [ESCAPE, ..] if column < columns.len() => {}
                [ESCAPE, ..] => text.extend(token),
                _ => {
                    if let Some(&start) = columns.get(column) {
                        text.truncate(if column == 0 { 0 } else { start });
                        columns.truncate(column);
                    }
                    if starts_character(token[0]) {
                        columns.push(text.len());
                        column += 1;
                    }
                    text.extend(token);
                }
            }
        }
        Self { text, characters_after_cursor: columns.len() - column, is_redrawn }
    }
}

/// Returns a shorter way to draw the same open line, with the cursor in the same place.
fn without_old_states(open_line: &[u8]) -> Vec<u8> {
    if !may_redraw(open_line) {
        return open_line.to_vec();
    }
    let (drawn, unfinished) = open_line.split_at(start_of_unfinished_token(open_line));
    let Line { text, characters_after_cursor, is_redrawn } = Line::drawn_by(drawn);

    let mut shorter = if is_redrawn { vec![b'\r'] } else { Vec::new() };
    shorter.extend(text);
    shorter.extend(repeat_n(BACKSPACE, characters_after_cursor));
    shorter.extend(unfinished);
    shorter
}

/// Finds the part of an open line whose meaning depends on the next bytes: an escape sequence that may be incomplete, or
/// a carriage return that may be half of a line end.
fn start_of_unfinished_token(line: &[u8]) -> usize {
    match line.iter().rposition(|&byte| byte == ESCAPE) {
        Some(start) if start + length_of_token(&line[start..]) == line.len() => start,
        _ => split_line_end(line).0.len(),
    }
}

/// Returns the length of the escape sequence that `bytes` starts with, or else 1.
fn length_of_token(bytes: &[u8]) -> usize {
    let (introducer, body, last_byte) = match bytes {
        [ESCAPE, b'[', ..] => (2, b' '..=b'?', b'@'..=b'~'),
        // A string, such as a window title or a link. If it ends with `ESC \`, that's a sequence of its own.
        [ESCAPE, b']' | b'P' | b'_', ..] => (2, b' '..=u8::MAX, BELL..=BELL),
        [ESCAPE, ..] => (1, b' '..=b'/', b'0'..=b'~'),
        _ => return 1,
    };
    let length = introducer + bytes[introducer..].iter().take_while(|byte| body.contains(byte)).count();
    length + usize::from(bytes.get(length).is_some_and(|byte| last_byte.contains(byte)))
}

fn split_line_end(line: &[u8]) -> (&[u8], &[u8]) {
    let text = line.strip_suffix(b"\n").unwrap_or(line);
    let text = text.strip_suffix(b"\r").unwrap_or(text);
    line.split_at(text.len())
}

fn may_redraw(bytes: &[u8]) -> bool {
    [b'\r', BACKSPACE, ESCAPE].iter().any(|byte| bytes.contains(byte))
}

fn without_cut_character(bytes: &[u8]) -> &[u8] {
    let cut_off = bytes.iter().take(3).take_while(|&&byte| !starts_character(byte)).count();
    &bytes[cut_off..]
}

/// Whether this is UTF-8 without unusual control characters. It may end in the middle of a character.
fn is_text(bytes: &[u8]) -> bool {
    let is_utf8 = str::from_utf8(bytes).err().is_none_or(|error| error.error_len().is_none());
    is_utf8 && bytes.iter().all(|byte| matches!(*byte, BELL..=b'\r' | ESCAPE | b' '..))
}

fn starts_character(byte: u8) -> bool {
    byte & 0xc0 != 0x80
}

fn last(bytes: &[u8], count: usize) -> &[u8] {
    &bytes[bytes.len().saturating_sub(count)..]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the result however the pipe splits the output.
    fn assert_stored_as(output: &[u8], expected: &[u8]) {
        for size in [1, 2, 7, 300, 65_536] {
            let mut transcript = Transcript::default();
            for piece in output.chunks(size) {
                transcript.add(piece, Stream::Stdout);
            }
            let Log { tail, printed, .. } = transcript.log();
            assert_eq!(tail.escape_ascii().to_string(), expected.escape_ascii().to_string(), "in pieces of {size}");
            assert_eq!(printed, expected.len() as u64);
        }
    }

    #[test]
    fn a_redrawn_line_keeps_only_its_last_state() {
        for frame in
            ["\r█ N%", "█ N%\r", "\r\x1b[K█ N%", "\r█ N%\x1b[K", "\x1b[2K\x1b[1G█ N%", "█ N%\x08\x08\x08\x08\x08\x08"]
        {
            let bar: String = (100..1_000).map(|number| frame.replace('N', &number.to_string())).collect();
            assert_stored_as(format!("error\n{bar}").as_bytes(), "error\n█ 999%".as_bytes());
            assert_stored_as(format!("{bar}\ndone\n").as_bytes(), "█ 999%\ndone\n".as_bytes());
        }
        assert_stored_as(b"\r: 1it\r: 2it\n", b": 2it\n");
        assert_stored_as(b"a long progress bar\rerror\n", b"error\n");
        assert_stored_as(b"error\r\x1b[K\x1b[0m\n", b"error\n");
    }

    #[test]
    fn an_escape_sequence_is_never_cut_or_taken_for_text() {
        for escape in ["\x1b(B\x1b[m", "\x1b]9;4;0\x1b\\", "\x1b]0;größe\x07", "\x1b_bk;t=1\x07", "\x1b8"] {
            assert_stored_as(format!("error\r{}\n", escape.repeat(200)).as_bytes(), b"error\n");
        }
        let spinner = format!("wait \x1b[1m{}\n", "|\x1b[0m\x08\x1b[1m/\x1b[0m\x08".repeat(200));
        assert_stored_as(spinner.as_bytes(), b"wait \x1b[1m/\x1b[0m\n");
    }

    #[test]
    fn other_text_and_binary_data_stay_as_they_are() {
        let long_lines = format!("{}\r\n", "x".repeat(299)).repeat(3);
        let all_bytes: Vec<u8> = (0..=u8::MAX).cycle().take(2_000).collect();
        for output in [
            &b"one\r\ntwo\r\n\x1b[31m\x1b[Kred\x1b[m\n"[..],
            long_lines.as_bytes(),
            b"job.sh: 1: deploy\r: not found\n",
            &all_bytes,
            b"%PDF-1.4\r%\xe2\xe3\xcf\xd3\r\n",
            b"\0\na\rb\nc\x08d\r",
            b"\x80\rb\n",
        ] {
            assert_stored_as(output, output);
        }
    }

    #[test]
    fn a_progress_bar_does_not_erase_the_other_stream() {
        let mut transcript = Transcript::default();
        transcript.add(b"error", Stream::Stderr);
        transcript.add(b"\r 1%\r 2%", Stream::Stdout);
        assert_eq!(transcript.text(100), "error 2%");
    }
}
