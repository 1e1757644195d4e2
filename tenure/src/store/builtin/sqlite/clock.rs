//! The clock of a file, which all its processes share.
//!
//! On Linux it is the time since the machine was started, plus an offset. The first process after a start takes the offset from
//! the wall clock and writes it into the file. So setting the wall clock neither ends nor prolongs a hold. On other systems it is
//! the wall clock.
//!
//! The file also has the latest time that was seen. If a machine starts with its wall clock in the past, the clock goes on from
//! that time, so that older holds expire and fences rise.

use std::cell::Cell;

use rusqlite::{Connection, OptionalExtension, params};

use super::file::File;
use super::format::Format;
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::record::Micros;

#[derive(Debug)]
pub(super) struct Clock {
    env: Env,
    /// If it is empty, the wall clock is used.
    name: String,
    /// The time at which the machine was started, on this clock.
    zero: Cell<i64>,
}

impl Clock {
    /// The clock of that file. The first process since the machine was started sets it.
    pub(super) fn of(file: &File) -> Result<Self> {
        let env = Env::system();
        let name = env.clock_name().map_err(|error| {
            let message = format!("the clock of a SQLite file needs /proc, which cannot be read: {error}. Mount it");
            Error::with_source(ErrorKind::Unsupported, message, error)
        })?;
        let clock = Self { env, name, zero: Cell::new(i64::MIN) };
        file.run(|connection| clock.follow(connection, file.format)).map(|()| clock)
    }

    /// Reads the clock's row, and adds it if it is missing. A restore may have changed or removed it since the last call.
    pub(super) fn follow(&self, connection: &Connection, format: Format) -> rusqlite::Result<()> {
        let (stored, values) = format.clock_name();
        let mut find = connection.prepare_cached(&format!("SELECT zero FROM clock WHERE {stored} = ?1"))?;
        loop {
            if let Some(zero) = find.query_row([&self.name], |row| row.get(0)).optional()? {
                self.zero.set(zero);
                return Ok(());
            }
            let set = format!(
                "INSERT OR IGNORE INTO clock SELECT {values}, max(?2, ifnull(max(seen), 0)) - ?3, ?2 FROM clock"
            );
            connection
                .execute(&set, params![self.name, self.env.wall().max(self.now()) as i64, self.env.now().0 as i64])?;
        }
    }

    pub(super) fn now(&self) -> Micros {
        if self.name.is_empty() { self.env.wall() } else { self.env.now().0.saturating_add_signed(self.zero.get()) }
    }
}
