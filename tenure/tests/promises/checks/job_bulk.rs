//! Changes to many jobs at once.

use futures_util::future::try_join_all;
use tenure::internals::job::{forget_all, pause_all, resume_all};
use tenure::{Key, Result};

use super::jobs::rare_job;
use crate::world::World;

pub(crate) async fn many_jobs_are_paused_resumed_and_forgotten_together(world: &World) -> Result<()> {
    let client = world.client().await;
    let names = [(); 3].map(|()| world.name());
    let jobs = names.each_ref().map(|name| rare_job(&client, name));
    try_join_all(jobs.iter().map(|job| job.run_once(async |_| Ok(())))).await?;
    let chosen = [Key::new(&*names[0])?, Key::new(&*names[1])?];
    let states = async || -> Result<Vec<String>> {
        let mut states = Vec::new();
        for job in &jobs {
            states.push(match job.info().await? {
                Some(info) => info.paused.map_or("active".to_owned(), |pause| pause.reason),
                None => "unknown".to_owned(),
            });
        }
        Ok(states)
    };

    jobs[1].pause("broken", None).await?;
    let paused = pause_all(&client, &chosen, "migration", None).await?;
    assert_eq!(paused.into_iter().collect::<Result<Vec<_>>>()?, [true, false]);
    assert_eq!(states().await?, ["migration", "broken", "active"]);

    let resumed = resume_all(&client, &chosen).await;
    assert_eq!(resumed.into_iter().collect::<Result<Vec<_>>>()?, [true, true]);
    assert_eq!(states().await?, ["active", "active", "active"]);

    forget_all(&client, &chosen).await.into_iter().collect::<Result<()>>()?;
    assert_eq!(states().await?, ["unknown", "unknown", "active"]);
    Ok(())
}
