//! The list of machines, and the jobs that belong to one of them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tenure::internals::job::{Description, IfMissing, Lookout, Member, Plan, Report, Schedule};
use tenure::job::{AlertEvent, MachineInfo, MachineState, Outcome};
use tenure::{Client, ErrorKind, Result};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::checks::job_restore::lose_notes;
use crate::checks::jobs::rare_job;
use crate::deployment::{Deployment, LONGEST_TTL};
use crate::world::World;

/// These checks make their rounds without waiting, so one would take the machines of another for dead.
static ROSTER: Mutex<()> = Mutex::const_new(());

struct Daemon {
    member: Member,
    description: Description,
}

impl Daemon {
    /// Starts a daemon on a new host, with those `--each-host` lines.
    async fn start(world: &World, app: &str, is_ephemeral: bool, lines: &[&str]) -> Result<Self> {
        let client = world.client().await;
        let host = world.name().to_string();
        let host_jobs = lines.iter().map(|line| format!("{line}@{host}")).collect();
        let description =
            Description { host, app: Some(app.to_owned()), is_ephemeral, host_jobs, ..Description::default() };
        for name in &description.host_jobs {
            assert!(matches!(rare_job(&client, name).run_once(async |_| Ok(())).await?, Outcome::Succeeded));
        }

        let mut daemon = Self { member: Member::new(&client, |_pid| false), description };
        daemon.round(&mut Vec::new()).await?;
        Ok(daemon)
    }

    /// Starts a daemon with our description, on a machine with this boot ID.
    async fn start_younger_twin(&self, world: &World, boot: &str) -> Result<Self> {
        let client = world.client().await;
        let started = async || Ok::<_, tenure::Error>(self.info(&client).await?.expect("it is listed").started);
        let our_start = started().await?;
        // A client's reading of the store's clock lags, so a daemon that starts right after us may record an earlier
        // time. The two would then swap roles.
        loop {
            let description = Description { boot: Some(boot.to_owned()), ..self.description.clone() };
            let mut twin = Self { member: Member::new(&world.client().await, |_pid| false), description };
            twin.round(&mut Vec::new()).await?;
            if started().await? > our_start {
                return Ok(twin);
            }
        }
    }

    fn job(&self, line: &str) -> String {
        format!("{line}@{}", self.description.host)
    }

    async fn round(&mut self, reports: &mut Vec<Report>) -> Result<()> {
        self.member.round(&self.description, |report| reports.push(report)).await
    }

    async fn stop(&mut self) -> Result<()> {
        assert!(self.member.record_exit(&self.description).await?);
        self.member.clean_up(&self.description).await
    }

    async fn info(&self, client: &Client) -> Result<Option<MachineInfo>> {
        Ok(client.machines().await?.into_iter().find(|machine| machine.host == self.description.host))
    }
}

async fn exists(client: &Client, job: &str) -> Result<bool> {
    Ok(client.job(job).info().await?.is_some())
}

pub(crate) async fn a_machine_with_jobs_of_its_own_is_listed_until_it_is_forgotten(world: &World) -> Result<()> {
    let _roster = ROSTER.lock().await;
    let client = world.client().await;
    let mut daemon = Daemon::start(world, "shop", false, &["ship", "trim"]).await?;
    daemon.description.tags = vec!["db".to_owned()];
    daemon.description.running = vec![daemon.job("ship")];
    daemon.round(&mut Vec::new()).await?;

    let info = daemon.info(&client).await?.expect("it is listed");
    assert_eq!((info.state, info.app.as_deref()), (MachineState::Up, Some("shop")));
    assert_eq!((&info.tags, &info.running), (&daemon.description.tags, &daemon.description.running));
    assert_eq!(client.forget_machine(&info.host).await.map_err(|error| error.kind()), Err(ErrorKind::Invalid));

    daemon.stop().await?;
    assert_eq!(daemon.info(&client).await?.map(|info| info.state), Some(MachineState::Stopped));
    client.job(daemon.job("trim")).pause("keep it", None).await?;
    let forgotten = client.forget_machine(&info.host).await?;
    assert_eq!((forgotten.deleted_jobs, forgotten.kept_jobs), (vec![daemon.job("ship")], vec![daemon.job("trim")]));
    assert!(daemon.info(&client).await?.is_none() && !exists(&client, &daemon.job("ship")).await?);
    Ok(())
}

pub(crate) async fn a_survivor_takes_care_of_the_jobs_of_dead_machines(world: &World) -> Result<()> {
    let _roster = ROSTER.lock().await;
    let (client, app) = (world.client().await, world.name());
    let dead_host = Daemon::start(world, &app, false, &["ship"]).await?;
    let dead_pod = Daemon::start(world, &app, true, &["ship", "trim"]).await?;
    client.job(dead_pod.job("trim")).pause("keep it", None).await?;
    let mut survivors =
        [Daemon::start(world, &app, true, &["ship"]).await?, Daemon::start(world, &app, true, &["ship"]).await?];

    let mut reports = Vec::new();
    // A survivor misses a machine in up to four rounds, and deletes it within four more.
    for _ in 0..16 {
        for survivor in &mut survivors {
            survivor.round(&mut reports).await?;
        }
    }
    let unattended = Report::Unattended(dead_host.description.host_jobs.clone());
    assert_eq!(reports.iter().filter(|report| **report == unattended).count(), 2, "{reports:?}");
    reports.retain(|report| *report != unattended);
    assert_eq!(reports, [Report::Deleted(dead_pod.job("ship"))]);
    assert!(exists(&client, &dead_host.job("ship")).await? && exists(&client, &dead_pod.job("trim")).await?);

    for survivor in &mut survivors {
        assert!(exists(&client, &survivor.job("ship")).await?);
        survivor.stop().await?;
        assert!(survivor.info(&client).await?.is_none() && !exists(&client, &survivor.job("ship")).await?);
    }
    Ok(())
}

pub(crate) async fn a_job_that_no_machine_runs_raises_one_alert(world: &World) -> Result<()> {
    let (ours, theirs, name) = world.pair().await;
    let schedule = Schedule::every(Duration::from_millis(100), Some("UTC"))?;
    let mut alerts = Vec::new();
    for client in [ours, theirs] {
        let plan = Arc::new(Plan::new(&client, &name, schedule.clone(), 1, None)?.with_hook(true));
        let mut lookout = Lookout::new(&plan, IfMissing::Create);
        let until_check_is_due = async {
            lookout.look().await;
            while plan.alerts().until_due().now_or_never().is_none() {
                sleep(Duration::from_millis(20)).await;
                lookout.look().await;
            }
        };
        // After a failed request, even one that succeeds on a retry, a lookout waits for a minute.
        timeout(Duration::from_secs(120), until_check_is_due).await.expect("the lookout finds the job overdue");
        while let Some(alert) = plan.alerts().next().await? {
            plan.alerts().settle(&alert, true).await;
            alerts.push(alert);
        }
    }

    assert_eq!(alerts.iter().map(|alert| alert.event).collect::<Vec<_>>(), [AlertEvent::Missed]);
    assert!(alerts[0].cause.contains("none of its machines started it"), "{}", alerts[0].cause);
    Ok(())
}

pub(crate) async fn a_host_that_dies_with_the_stores_data_stays_listed(world: &World) -> Result<()> {
    let world = World::apart(Deployment::start(world.deployment.kind, None, LONGEST_TTL));
    let client = world.client().await;
    let dead = Daemon::start(&world, "shop", false, &["ship"]).await?;
    let mut survivor = Daemon::start(&world, "shop", false, &[]).await?;
    let mut reports = Vec::new();

    lose_notes(&client, |key| key.starts_with("tenure-job:") || key == dead.job("ship")).await?;
    for _ in 0..5 {
        survivor.round(&mut reports).await?;
    }
    assert!(dead.info(&client).await?.is_some() && exists(&client, &dead.job("ship")).await?);
    assert_eq!(reports, [Report::Unattended(dead.description.host_jobs)]);
    Ok(())
}

pub(crate) async fn two_daemons_with_one_host_name_are_told_apart(world: &World) -> Result<()> {
    let _roster = ROSTER.lock().await;
    let client = world.client().await;
    for (boot, is_other_machine) in [("aaaa0000", false), ("3fa90000", true)] {
        let mut elder = Daemon::start(world, &world.name(), false, &["ship"]).await?;
        elder.description.boot = Some("aaaa0000".to_owned());
        let plain = elder.description.host.clone();
        let mut younger = elder.start_younger_twin(world, boot).await?;

        let (mut of_elder, mut of_younger) = (Vec::new(), Vec::new());
        for _ in 0..4 {
            younger.round(&mut of_younger).await?;
            elder.round(&mut of_elder).await?;
        }
        let page = Report::SharedName(std::process::id());
        assert_eq!(of_elder.contains(&page), !is_other_machine);
        let alias = format!("{plain}~3fa9");
        assert!(
            of_younger.contains(&if is_other_machine { Report::Rename(alias.clone()) } else { page }),
            "{of_younger:?}"
        );

        if is_other_machine {
            younger.description = Description { host: alias, plain_host: Some(plain.clone()), ..younger.description };
        }
        for _ in 0..3 {
            younger.round(&mut of_younger).await?;
        }
        assert!(
            of_younger.contains(&if is_other_machine { Report::NameIsFree } else { Report::NameIsOurs }),
            "{of_younger:?}"
        );

        younger.description = Description { host: plain.clone(), plain_host: None, ..younger.description };
        younger.round(&mut of_younger).await?;
        younger.stop().await?;
        client.forget_machine(&plain).await?;
    }
    Ok(())
}
