//! Prints results to stdout and messages to stderr, as text or JSON.

use std::fmt::Write as _;
use std::io::{self, ErrorKind, IsTerminal, Write as _, stderr, stdout};
use std::iter::once;

use serde::Serialize;

use crate::shared::exit::{Failure, Result};

const CLEAR_REST_OF_SCREEN: &str = "\x1b[J";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) json: bool,
}

impl Output {
    pub(crate) fn print_json_or_text(self, value: &impl Serialize, text: &str) -> Result<()> {
        if self.json { print(&json(value)) } else { print(text) }
    }

    /// Prints an event to stderr. Write errors are ignored, so that a closed stderr can't stop a command that holds a
    /// lock.
    pub(crate) fn report(self, event: &impl Serialize, text: &str) {
        let _ = writeln!(stderr(), "{}", self.line(event, text));
    }

    pub(crate) fn line(self, event: &impl Serialize, text: &str) -> String {
        if self.json { json(event) } else { format!("tenure: {}", printable(text)) }
    }

    /// Prints an informational message to stderr, except with `--json`.
    pub(crate) fn say(self, text: &str) {
        if !self.json {
            self.report(&(), &truncate_long_words(text));
        }
    }

    /// Prints a non-fatal error to stderr.
    pub(crate) fn error(self, message: &str) {
        let exit_code = None;
        self.report_error(message, exit_code);
    }

    /// Prints a fatal error to stderr.
    pub(crate) fn error_with_exit_code(self, message: &str, exit_code: u8) {
        self.report_error(message, Some(exit_code));
    }

    fn report_error(self, message: &str, exit_code: Option<u8>) {
        let message = &truncate_long_words(message);
        self.report(&serde_json::json!({ "event": "error", "code": exit_code, "message": message }), message);
    }
}

/// Writes `text` to stdout, adding a newline if needed. A broken pipe, as in `tenure doctor | head -1`, is ignored, so
/// that the subcommand still finishes its work and exits with its own code.
pub(crate) fn print(text: &str) -> Result<()> {
    print_to_reader(text).map(drop)
}

/// Like [`print()`], for a subcommand that would otherwise never end. It exits with 0 once nobody is reading.
pub(crate) fn print_or_exit(text: &str) -> Result<()> {
    let has_reader = print_to_reader(text)?;
    if has_reader { Ok(()) } else { std::process::exit(0) }
}

/// Returns `false` on a broken pipe.
fn print_to_reader(text: &str) -> Result<bool> {
    match write_with_line_end(text) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::system("cannot write to stdout", error)),
    }
}

fn write_with_line_end(text: &str) -> io::Result<()> {
    // `tenure watch` ends each frame with this escape sequence, which must not be followed by a newline.
    let is_ended = text.ends_with('\n') || text.ends_with(CLEAR_REST_OF_SCREEN);
    let mut out = stdout().lock();
    out.write_all(text.as_bytes())?;
    if !is_ended {
        out.write_all(b"\n")?;
    }
    out.flush()
}

/// Escapes characters that could control a terminal or reverse the text direction. Names and metadata can come from
/// anyone with write access to the store.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            shown.extend(character.escape_default());
        } else if is_invisible_formatting(character) {
            shown.extend(character.escape_unicode());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Like [`printable`], for a command's output: keeps newlines, expands tabs and hides colour codes.
pub(crate) fn printable_lines(text: &str) -> String {
    let text = without_colours(text).replace("\r\n", "\n").replace('\t', "    ");
    text.split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// Removes the escapes that set colours or move the cursor. Those that carry text, such as a window title, stay.
fn without_colours(text: &str) -> String {
    let mut pieces = text.split('\x1b');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let escaped = format!("\x1b{piece}");
        if piece.starts_with(['[', '(']) {
            plain.extend(anstream::adapter::strip_str(&escaped));
        } else {
            plain += &escaped;
        }
    }
    plain
}

/// The length of the incomplete colour code that `output` ends with, or 0.
pub(crate) fn incomplete_colour_len(output: &[u8]) -> usize {
    let Some(start) = output.iter().rposition(|&byte| byte == 0x1b) else { return 0 };
    let is_incomplete = match &output[start + 1..] {
        [] | [b'('] => true,
        [b'[', parameters @ ..] => parameters.iter().all(|byte| (b'0'..=b'?').contains(byte)),
        _ => false,
    };
    if is_incomplete { output.len() - start } else { 0 }
}

/// Whether the character is zero-width, a line separator or a bidirectional control.
fn is_invisible_formatting(character: char) -> bool {
    matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// The length, in characters, beyond which text from the store is truncated.
const MAX_CHARS: usize = 1024;

/// Truncates `text` if it's longer than anything that the library would write.
pub(crate) fn truncate_if_long(text: &str) -> String {
    cut(text, MAX_CHARS)
}

/// Truncates overlong input wherever a message quotes it.
pub(crate) fn truncate_long_words(text: &str) -> String {
    text.split(' ').map(truncate_if_long).collect::<Vec<_>>().join(" ")
}

/// The start of the user's input, for quoting in an error.
pub(crate) fn excerpt(text: &str) -> String {
    printable(&cut(text, 80))
}

fn cut(text: &str, characters: usize) -> String {
    match text.char_indices().nth(characters) {
        None => text.to_owned(),
        Some((end, _)) => format!("{}… ({} bytes in total)", &text[..end], text.len()),
    }
}

/// Serializes `value` as one line of JSON. It also escapes the control characters that JSON allows unescaped (U+007F to
/// U+009F), because they could control a terminal.
pub(crate) fn json(value: &impl Serialize) -> String {
    let plain = serde_json::to_string(value).expect("only text and numbers are printed here");
    let mut shown = String::with_capacity(plain.len());
    for character in plain.chars() {
        if character.is_control() {
            let _ = write!(shown, "\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    shown
}

pub(crate) const BOLD: u8 = 1;
pub(crate) const DIM: u8 = 2;
pub(crate) const RED: u8 = 31;
pub(crate) const GREEN: u8 = 32;
pub(crate) const YELLOW: u8 = 33;

/// Applies `style`, if stdout is a terminal and NO_COLOR isn't set.
pub(crate) fn paint(style: u8, text: &str) -> String {
    let has_no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if stdout().is_terminal() && !has_no_color { format!("\x1b[{style}m{text}\x1b[0m") } else { text.to_owned() }
}

pub(crate) fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let header: Vec<String> = header.iter().map(ToString::to_string).collect();
    let mut widths = vec![0; header.len()];
    for row in once(&header).chain(rows) {
        for (column, width) in widths.iter_mut().enumerate() {
            let cell_width = printable(&row[column]).chars().count();
            *width = cell_width.max(*width);
        }
    }
    // Padding in the last column is trimmed anyway, and one long cell would slow down every row.
    if let Some(last) = widths.last_mut() {
        *last = 0;
    }

    let mut table = paint(BOLD, &table_line(&header, &widths));
    for row in rows {
        table += &table_line(row, &widths);
    }
    table
}

fn table_line(row: &[String], widths: &[usize]) -> String {
    let cells: Vec<String> =
        row.iter().zip(widths).map(|(cell, width)| format!("{:width$}", printable(cell))).collect();
    cells.join("  ").trim_end().to_owned() + "\n"
}

/// Formats a `name value` line for each field that has a value.
pub(crate) fn fields<const N: usize>(fields: [(&str, Option<String>); N]) -> String {
    let mut lines = String::new();
    for (name, value) in fields {
        if let Some(value) = value {
            lines += &format!("  {name:8} {}\n", printable(&value));
        }
    }
    lines
}

/// Disables line wrapping around `text`, so that it can be redrawn in place.
pub(crate) fn unwrapped(text: &str) -> String {
    format!("\x1b[?7l{text}\x1b[?7h")
}

/// `1 waiter`, `2 waiters`.
pub(crate) fn count(number: usize, one: &str) -> String {
    format!("{number} {one}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_the_store_cannot_control_the_terminal() {
        let evil = "a\x1b[2J\u{9b}31m\r\n\x7f\u{202e}txt.\u{feff}é";
        let shown = printable(evil);
        assert_eq!(shown, "a\\u{1b}[2J\\u{9b}31m\\r\\n\\u{7f}\\u{202e}txt.\\u{feff}é");
        let line = json(&evil);
        assert!(!line.chars().any(char::is_control), "{line:?}");
        assert_eq!(serde_json::from_str::<String>(&line).unwrap(), evil);
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        assert_eq!(truncate_if_long(&"é".repeat(MAX_CHARS)), "é".repeat(MAX_CHARS));
        assert_eq!(
            truncate_if_long(&"é".repeat(MAX_CHARS + 1)),
            format!("{}… (2050 bytes in total)", "é".repeat(MAX_CHARS))
        );
    }

    #[test]
    fn table_columns_line_up() {
        let rows = vec![vec!["é".to_owned(), "2".to_owned()], vec!["long".to_owned(), "3".to_owned()]];
        assert!(table(&["A", "B"], &rows).ends_with("é     2\nlong  3\n"));
    }
}
