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
    /// The system's name for its clock, which is another one after each start. If it is empty, the wall clock is used.
    name: String,
    /// The time at which the machine was started, on this clock.
    zero: Cell<i64>,
}

impl Clock {
    /// The clock of that file. The first process since the machine was started writes the clock's offset into the file.
    pub(super) fn of(file: &File) -> Result<Self> {
        let env = Env::system();
        let name = env.clock_name().map_err(|error| {
            let message = format!("the clock of a SQLite file needs /proc, which cannot be read: {error}. Mount it");
            Error::with_source(ErrorKind::Unsupported, message, error)
        })?;
        // `i64::MIN` is a placeholder until the row is loaded. It keeps `now` from being ahead of the wall clock, which `add_row` needs.
        let clock = Self { env, name, zero: Cell::new(i64::MIN) };
        file.run_with_retries(|connection| clock.load_or_add_row(connection, file.format))?;
        Ok(clock)
    }

    /// Sets `zero` from this clock's row in the file, and adds that row if it is missing. Each batch of operations calls this again,
    /// because a restore from a backup may have changed or removed the row.
    pub(super) fn load_or_add_row(&self, connection: &Connection, format: Format) -> rusqlite::Result<()> {
        // This is the SQL expression for a row's name, whose columns depend on the file's format.
        let name_of_row = format.clock_name().of_row;
        let mut find = connection.prepare_cached(&format!("SELECT zero FROM clock WHERE {name_of_row} = ?1"))?;
        loop {
            let stored_zero = find.query_row([&self.name], |row| row.get(0)).optional()?;
            if let Some(zero) = stored_zero {
                self.zero.set(zero);
                return Ok(());
            }
            // Another process may add the row before us, with its own `zero`. So the loop reads the row again.
            self.add_row(connection, format)?;
        }
    }

    /// Adds this clock's row, unless it exists. The clock begins at the present time, or at the latest time that any clock of the file
    /// has `seen`, if that is later.
    fn add_row(&self, connection: &Connection, format: Format) -> rusqlite::Result<()> {
        let name_values = format.clock_name().values;
        // The columns are the name (?1), `zero` and `seen`. `zero` is the time at which the clock begins, minus the time since the
        // machine was started (?3). `seen` is the present time (?2).
        let insert = format!(
            "INSERT OR IGNORE INTO clock SELECT {name_values}, max(?2, ifnull(max(seen), 0)) - ?3, ?2 FROM clock"
        );
        let present = self.env.wall().max(self.now());
        connection.execute(&insert, params![self.name, present as i64, self.since_start() as i64])?;
        Ok(())
    }

    pub(super) fn now(&self) -> Micros {
        if self.name.is_empty() { self.env.wall() } else { self.since_start().saturating_add_signed(self.zero.get()) }
    }

    /// The time since the machine was started.
    fn since_start(&self) -> Micros {
        self.env.now().0
    }
}
