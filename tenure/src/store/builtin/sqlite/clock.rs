//! The clock of a file, which all its processes share.
//!
//! On Linux it is the time since the machine was started, plus an offset. The first process after a start takes the offset from
//! the wall clock and writes it into the file. So setting the wall clock neither ends nor prolongs a hold. On other systems it is
//! the wall clock.
//!
//! The file also has the latest time that was seen. If a machine starts with its wall clock in the past, the clock goes on from
//! that time, so that older holds expire and fences rise.

use rusqlite::{OptionalExtension, params};

use super::file::File;
use crate::base::env::Env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::record::Micros;

#[derive(Debug)]
pub(super) struct Clock {
    env: Env,
    /// The time at which the machine was started, on this clock; `None`: the wall clock is used.
    zero: Option<i64>,
}

impl Clock {
    /// The clock of that file. The first process since the machine was started sets it.
    pub(super) fn of(file: &File) -> Result<Self> {
        let env = Env::system();
        let name = env.clock_name().map_err(|error| {
            let message = format!("the clock of a SQLite file needs /proc, which cannot be read: {error}. Mount it");
            Error::with_source(ErrorKind::Unsupported, message, error)
        })?;
        let (stored, values) = file.format.clock_name();
        let find = &format!("SELECT zero FROM clock WHERE {stored} = ?1");
        let set =
            &format!("INSERT OR IGNORE INTO clock SELECT {values}, max(?2, ifnull(max(seen), 0)) - ?3, ?2 FROM clock");
        let zero = loop {
            let zero = file.run(|connection| connection.query_row(find, [&name], |row| row.get(0)).optional())?;
            if let Some(zero) = zero {
                break zero;
            }
            let (wall, now) = (env.wall() as i64, env.now().0 as i64);
            file.run(|connection| connection.execute(set, params![name, wall, now]))?;
        };
        Ok(Self { env, zero: (!name.is_empty()).then_some(zero) })
    }

    pub(super) fn now(&self) -> Micros {
        match self.zero {
            Some(zero) => self.env.now().0.saturating_add_signed(zero),
            None => self.env.wall(),
        }
    }
}
