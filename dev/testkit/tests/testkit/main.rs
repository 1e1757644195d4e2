//! The parts of the testkit that let tests run side by side on a busy machine.

mod child;
mod patience;
mod ports;
