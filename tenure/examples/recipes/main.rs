//! Recipes: complete pieces of work under locks. Each checks itself what it promises.
//!
//! ```sh
//! cargo run -p tenure --example recipes -- order redis://127.0.0.1
//! cargo run -p tenure --example recipes                                     # all of them, in this process's memory
//! ```
//!
//! `docs/recipes.md` lists them. A test runs all of them on a real Redis. Here each machine is a client of its own in one process.

#![allow(clippy::disallowed_methods, reason = "an example uses tokio's time and tasks")]

mod downgrade;
mod failover_drill;
mod migration;
mod order;
mod resource;
mod shards;
mod throttle;
#[cfg(feature = "redis")]
mod transfer;
mod workers;

const NAMES: [&str; 8] =
    ["order", "workers", "throttle", "downgrade", "shards", "migration", "failover-drill", "transfer"];

#[tokio::main]
async fn main() -> tenure::Result<()> {
    let mut args = std::env::args().skip(1);
    let (which, url) = (args.next(), args.next().unwrap_or_else(|| "memory:".to_owned()));
    if let Some(name) = &which
        && !NAMES.contains(&name.as_str())
    {
        let message = format!("there is no recipe named {name:?}. Choose one of {}", NAMES.join(", "));
        return Err(tenure::Error::new(tenure::ErrorKind::Invalid, message));
    }
    let is = |name: &str| which.as_deref().is_none_or(|which| which == name);
    // All clients of a recipe use one store, because each memory store has locks of its own.
    let store = tenure::store::open(&url).await?;
    if is("order") {
        order::show(&store).await?;
    }
    if is("workers") {
        workers::show(&store).await?;
    }
    if is("throttle") {
        throttle::show(&store).await?;
    }
    if is("downgrade") {
        downgrade::show(&store).await?;
    }
    if is("shards") {
        shards::show(&store).await?;
    }
    if is("migration") {
        migration::show(&store).await?;
    }
    if is("failover-drill") {
        failover_drill::show(&store, async || println!("now stop your Redis for some seconds, and start it again"))
            .await?;
    }
    #[cfg(feature = "redis")]
    if is("transfer") {
        match url.starts_with("redis://") {
            true => transfer::show(&url).await?,
            false => println!("the transfer needs Redis: give redis://host"),
        }
    }
    Ok(())
}
