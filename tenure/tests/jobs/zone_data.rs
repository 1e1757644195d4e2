//! Two machines whose data for one time zone differ by an hour. One process has only one version of that data, so the machines use
//! two zones here, and the test gives the stored schedule the name of each machine's zone before that machine reads it.

use tenure::store::{Note, NoteStore};
use tenure::{Client, Key};

use crate::support::{Starts, work};
use crate::world::sleep;

/// Six and five hours ahead of UTC.
const ZONES: [&str; 2] = ["Asia/Dhaka", "Asia/Karachi"];

/// Lets the machine with that zone keep the schedule for 10 s.
async fn keep(client: &Client, expression: &str, zone: usize, log: &Starts) {
    let (notes, key): (&dyn NoteStore, _) = (client.store().note_store().unwrap(), Key::new("x").unwrap());
    if let Some(note) = notes.get(&key).await.unwrap() {
        let value = String::from_utf8_lossy(&note.value).replace(ZONES[1 - zone], ZONES[zone]);
        notes.remove(&key).await.unwrap();
        notes.raise(&key, &Note::new(note.version, value).unwrap()).await.unwrap();
    }
    client.job("x").cron(expression).time_zone(ZONES[zone]).run_until(sleep(10), work(log, 0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_slot_runs_once_while_the_zone_data_differs_and_after_an_update() {
    // The two machines on each of three days.
    let fleets = [[[0, 1]; 3], [[1, 0]; 3], [[0, 0], [1, 1], [1, 1]], [[1, 1], [0, 0], [0, 0]]];
    for (expression, daily) in [("0 12 * * *", 1), ("0 12,13 * * *", 2), ("0 10-16/2 * * *", 4), ("0 9,21 * * *", 2)] {
        for fleet in fleets {
            let (client, log) = (tenure::testing::builder().build().unwrap(), Starts::new());
            for (day, zones) in fleet.into_iter().enumerate() {
                for _ in 0..24 {
                    for zone in zones {
                        keep(&client, expression, zone, &log).await;
                    }
                    sleep(3_580).await;
                }
                assert_eq!(log.all().len(), (day + 1) * daily, "{expression} on {fleet:?}: {:?}", log.all());
            }
            assert_eq!(client.job("x").history().await.unwrap().unwrap().gaps, [], "{expression} on {fleet:?}");
        }
    }
}
