//! The shipped alerts on the metrics of a program. Those of `tenure exporter` are tested with the command.
//!
//! Tier: ci.

use std::sync::Arc;

use metrics_exporter_prometheus::PrometheusBuilder;
use tenure::internals::Env;
use tenure::{Client, Metrics};
use testkit::alerts::{Case, check};

use crate::common::{FaultyStore, another, ms, run_ready};

/// The three forms in which a program has its metrics.
struct Scrapes {
    built_in: String,
    with_buckets: String,
    with_summaries: String,
}

/// The metrics after waits that lasted so many seconds.
async fn after_waits(waits: &[u64]) -> Scrapes {
    let scrape = async |builder: PrometheusBuilder| {
        let (env, recorder) = (Env::simulated(7), builder.build_recorder());
        let (store, exporter) = (FaultyStore::new(env.clone()), recorder.handle());
        let other = another(&store, &env);
        let client = Client::builder(Arc::new(store)).env(env).recorder(Arc::new(recorder)).build().unwrap();
        for seconds in waits {
            let guard = other.lock("a").await.unwrap();
            let waiter = tokio::spawn(client.lock("a").into_future());
            run_ready().await;
            tokio::time::sleep(ms(seconds * 1_000)).await;
            guard.release().await.unwrap();
            waiter.await.unwrap().unwrap().release().await.unwrap();
        }
        (client.metrics().to_string(), exporter.render())
    };
    let (built_in, with_buckets) = scrape(PrometheusBuilder::new().set_buckets(Metrics::SECONDS).unwrap()).await;
    Scrapes { built_in, with_buckets, with_summaries: scrape(PrometheusBuilder::new()).await.1 }
}

/// A counter that rises by one, once.
const ONCE: &str = "0x4 1x35";

#[tokio::test(start_paused = true)]
async fn each_alert_of_a_program_fires_for_its_cause_and_for_no_other() {
    let Scrapes { built_in, with_buckets, with_summaries } = after_waits(&[0]).await;
    let labelled = |name, fires| Case::new(name, fires).scraping("a", &with_buckets);
    let plain = |name, fires| Case::new(name, fires).scraping("a", &built_in);
    let counter = |name: &str, outcome: &str| format!(r#"tenure_{name}_total{{kind="exclusive",outcome="{outcome}"}}"#);
    let (suspect, acquired) =
        (r#"tenure_suspect_total{kind="exclusive"}"#, r#"tenure_acquired_total{kind="exclusive"}"#);
    let (up, latency) = (r#"tenure_node_up{node="memory"}"#, r#"tenure_node_latency_seconds{node="memory"}"#);
    let gone = " NaN".repeat(36);
    let mut cases = vec![
        labelled("all is well", &[]).scraping("b", &built_in).scraping("c", &with_summaries),
        labelled("the program ends", &[]).with("up", "1x4 0x35"),
        labelled("a hold expires", &["TenureHoldLost"]).with(&counter("lost", "expired"), ONCE),
        labelled("a hold is broken", &["TenureHoldLost"]).with(&counter("lost", "gone"), ONCE),
        plain("a hold is lost, without labels", &["TenureHoldLost"]).with("tenure_lost_total", ONCE),
        labelled("the program restarts after an old loss", &[]).with(&counter("lost", "gone"), "3x4 0x35"),
        labelled("max_hold ends a hold", &["TenureHoldOutlasted"]).with(&counter("lost", "max_hold"), ONCE),
        labelled("renewals keep failing", &["TenureRenewalsInDoubt"]).with(suspect, "0+1x40"),
        plain("the same without labels", &["TenureRenewalsInDoubt"]).with("tenure_suspect_total", "0+1x40"),
        labelled("many renewals fail once", &[]).with(suspect, "0x14 500x25"),
        labelled("a commit is unknown", &["TenureCommitsUnknown"]).with(&counter("commits_unknown", "no_reply"), ONCE),
        labelled("a node is down", &["TenureNodeDown"]).with(up, "1x4 0x35"),
        labelled("a node is down for one scrape", &[]).with(up, "1x4 0 1x34"),
        labelled("a node is no member any more", &[])
            .with(up, &format!("1x4{gone}"))
            .with(latency, &format!("0x4{gone}")),
        labelled("a node is slow", &["TenureNodeSlow"]).with(latency, "0x4 1.5x35"),
        labelled("a node is slow for a moment", &[]).with(latency, "0x4 1.5x1 0.9x33"),
        labelled("work goes on without a lock", &["TenureDegraded"]).with(&counter("degraded", "unlocked"), ONCE),
        labelled("the store fails all requests", &["TenureStoreFailsClaims"])
            .with(&counter("failed", "store"), "0+1x40"),
        labelled("the store fails few", &[]).with(&counter("failed", "store"), "0+5x40").with(acquired, "0+100x40"),
        labelled("locks are busy", &[]).with(&counter("failed", "busy"), "0+100x40"),
        labelled("events are dropped", &["TenureEventsDropped"]).with("tenure_events_dropped_total", ONCE),
    ];

    // All counters and buckets rise in each minute by what these waits have added.
    let among = |quick: usize| [vec![0; quick], vec![40]].concat();
    let long: &[&str] = &["TenureWaitsLong"];
    for (waits, fires) in [(vec![17], &[][..]), (vec![29], &[]), (vec![34], long), (among(50), long), (among(150), &[])]
    {
        let (scrapes, name) = (after_waits(&waits).await, format!("{} waits, up to {:?} s", waits.len(), waits.last()));
        for (form, text) in [("built in", &scrapes.built_in), ("with buckets", &scrapes.with_buckets)] {
            let case = Case::new(&format!("{name}, {form}"), fires);
            cases.push(case.scraping_with("a", &of_waits(text), |value| format!("0+{value}x40")));
        }
    }
    for (seconds, fires) in [(17, &[][..]), (34, long)] {
        let text = after_waits(&[seconds]).await.with_summaries;
        cases.push(Case::new(&format!("waits of {seconds} s in a summary"), fires).scraping("a", &text));
    }
    let text = of_waits(&after_waits(&[40]).await.with_buckets);
    cases.extend([
        Case::new("one long wait", &[]).scraping_with("a", &text, |value| format!("0x4 {value}x35")),
        Case::new("Prometheus 3 writes 30 as 30.0", long).scraping_with(
            "a",
            &text.replace(r#"le="30""#, r#"le="30.0""#),
            |value| format!("0+{value}x40"),
        ),
    ]);
    check("tenure", &cases);
}

fn of_waits(text: &str) -> String {
    text.lines().filter(|line| line.starts_with("tenure_wait_seconds")).collect::<Vec<_>>().join("\n")
}
