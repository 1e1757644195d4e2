//! The texts below the options in a help.

/// Joins files, whose paths start at the caller's folder. clap wraps the text, so a paragraph is one line there.
macro_rules! help {
    ($($file:literal),*) => {
        concat!($(include_str!($file), "\n"),*).trim_end()
    };
}

pub(crate) use help;
