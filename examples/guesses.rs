//! The words of other libraries. The compiler has to refuse each, and to name the item in the comment. It does not do that for the
//! aliases of methods, which only rustdoc's search finds.

fn guess() {
    tenure::connect("memory:"); // open
    let _: tenure::LockManager; // Client
    let _: tenure::LockGuard; // Guard
    let _: tenure::Leader; // Started
}
