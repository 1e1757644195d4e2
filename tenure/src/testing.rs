//! For the tests of your own code.
