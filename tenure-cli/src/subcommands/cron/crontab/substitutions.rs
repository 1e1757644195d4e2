//! Finds a command's substitutions: `$(…)`, backticks, `<(…)` and `>(…)`. Their text often has a secret, and its words
//! and operators are easily mistaken for the command's own.

/// What is left of a substitution. It has no letter, so it never passes for a program.
const EMPTY: &str = "$()";

pub(super) struct Separated {
    /// The command, with each substitution emptied.
    pub(super) outside: String,
    /// The text of all substitutions.
    pub(super) inside: String,
}

/// An opening quote or bracket whose end is still to come.
#[derive(Clone, Copy, PartialEq)]
enum Open {
    SingleQuote,
    DoubleQuote,
    Backtick,
    Bracket,
}

/// A substitution that is never closed extends to the end of the command.
pub(super) fn separate(command: &str) -> Separated {
    let mut separated = Separated { outside: String::new(), inside: String::new() };
    let mut open = Vec::new();
    let mut rest = command;
    while !rest.is_empty() {
        let was_inside = is_in_substitution(&open);
        let (piece, after_piece) = rest.split_at(read_piece(rest, &mut open));
        rest = after_piece;
        if was_inside {
            separated.inside += piece;
        } else if is_in_substitution(&open) {
            separated.outside += EMPTY;
        } else {
            separated.outside += piece;
        }
    }
    separated
}

/// Escapes the blanks inside each `${…}`, so that `shlex` keeps it in one word, as a shell's parser does.
pub(super) fn join_expansions(command: &str) -> String {
    let mut joined = String::new();
    let mut open = Vec::new();
    // For each open expansion, how many quotes were open at its start. Only a brace at that level closes it.
    let mut expansions = Vec::new();
    let mut rest = command;
    while !rest.is_empty() {
        if rest.starts_with("${") && open.last() != Some(&Open::SingleQuote) {
            expansions.push(open.len());
        } else if rest.starts_with('}') && expansions.last() == Some(&open.len()) {
            expansions.pop();
        } else if rest.starts_with([' ', '\t']) && !expansions.is_empty() {
            joined.push('\\');
        }

        let (piece, after_piece) = rest.split_at(read_piece(rest, &mut open));
        joined += piece;
        rest = after_piece;
    }
    joined
}

/// Returns the command without its comment, and with `x` in place of each byte that is quoted, escaped, substituted or
/// inside `${…}`. Any operator that is left is a real one, at its original position.
///
/// Returns `None` if a quote or a substitution is never closed.
pub(super) fn mask(command: &str) -> Option<String> {
    let mut masked = String::new();
    let mut open = Vec::new();
    let mut open_braces = 0;
    let mut rest = command;
    while !rest.is_empty() {
        let was_plain = open.is_empty() && open_braces == 0;
        let is_at_word = masked.is_empty() || masked.ends_with([' ', '\t', ';', '&', '|', '(', ')']);
        if was_plain && is_at_word && rest.starts_with('#') {
            break;
        }
        if open.is_empty() && rest.starts_with("${") {
            open_braces += 1;
        } else if open.is_empty() && rest.starts_with('}') && open_braces > 0 {
            open_braces -= 1;
        }

        let (piece, after_piece) = rest.split_at(read_piece(rest, &mut open));
        rest = after_piece;
        if was_plain && open.is_empty() && !piece.starts_with('\\') {
            masked += piece;
        } else {
            masked += &"x".repeat(piece.len());
        }
    }
    open.is_empty().then_some(masked)
}

fn is_in_substitution(open: &[Open]) -> bool {
    // Quotes don't nest directly, so only the outermost entry can be one that is outside a substitution.
    open.iter().take(2).any(|open| matches!(open, Open::Backtick | Open::Bracket))
}

/// Updates `open` for the next character, escape or opening of a substitution in `text`, and returns its length.
fn read_piece(text: &str, open: &mut Vec<Open>) -> usize {
    let mut letters = text.chars();
    let Some(first) = letters.next() else { return 0 };
    let second = letters.next();
    let innermost = open.last().copied();
    let is_unquoted = matches!(innermost, None | Some(Open::Bracket));

    match (innermost, first) {
        (Some(Open::SingleQuote), '\'')
        | (Some(Open::DoubleQuote), '"')
        | (Some(Open::Backtick), '`')
        | (Some(Open::Bracket), ')') => _ = open.pop(),
        (Some(Open::SingleQuote), _) => {}
        (_, '\\') => return 1 + second.map_or(0, char::len_utf8),
        // Only another backtick ends these.
        (Some(Open::Backtick), _) => {}
        (_, '`') => open.push(Open::Backtick),
        (_, '$' | '<' | '>') if second == Some('(') && (first == '$' || is_unquoted) => {
            open.push(Open::Bracket);
            return 2;
        }
        (Some(Open::Bracket), '(') => open.push(Open::Bracket),
        (_, '\'') if is_unquoted => open.push(Open::SingleQuote),
        (_, '"') => open.push(Open::DoubleQuote),
        _ => {}
    }
    first.len_utf8()
}

#[cfg(test)]
#[test]
fn a_mask_leaves_only_real_operators() {
    for (command, expected) in [
        (r#"a ';' "é|" \; | b # it's"#, Some("a xxx xxxxx xx | b ")),
        ("a $(b; c) `d|e` ${f//;/#}#g; h", Some("a xxxxxxx xxxxx $xxxxxxxx#g; h")),
        ("a > log-$(date +", None),
        ("a 'b", None),
    ] {
        assert_eq!(mask(command).as_deref(), expected);
    }
}

#[cfg(test)]
#[test]
fn every_substitution_is_emptied_and_nothing_else() {
    for (command, expected) in [
        ("A=$(echo s | base64 -d) dump `cat s` x", "A=$() dump $() x"),
        (r#"a "$(b ")" '(' $(c) (d))" e"#, r#"a "$()" e"#),
        (r"a <(s) >(s) $((1 + 2)) `s \` s` b", "a $() $() $() $() b"),
        (r#"a '$(b)' \$(c) "<(d)" "it's" (e)"#, r#"a '$(b)' \$(c) "<(d)" "it's" (e)"#),
        ("é $(s é", "é $()"),
        ("a \\", "a \\"),
    ] {
        assert_eq!(separate(command).outside, expected);
    }
}
