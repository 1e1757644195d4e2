//! `tenure ui`.

use crate::exit::{Failure, Result};
use crate::output::Output;
use crate::store::Choice;

#[derive(Debug, clap::Args)]
pub(crate) struct Ui {}

pub(crate) async fn ui(_: &Choice, _: &Ui, _: Output) -> Result<u8> {
    Err(Failure::usage("this version has no page: use `tenure ls`"))
}
