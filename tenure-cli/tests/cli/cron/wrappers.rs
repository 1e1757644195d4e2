//! Each check finds a program behind wrappers such as `nice`, however their options are spelled.

use super::files::check;

pub(super) const WRAPPERS: [&str; 18] = [
    "LANG=C",
    "nice -n 19 ionice -c 3",
    "/usr/bin/nice -19 ionice -c2 -n7 nohup",
    "env -i -u hunter2 A=1",
    "sudo -u www",
    "sudo -Hiu www --",
    "sudo --user www --preserve-env",
    "sudo --user=www",
    "runuser -u www --",
    "timeout -k 5 --signal TERM 1h",
    "chronic -e stdbuf -oL",
    "flock -w 5 lock ionice -c 3",
    "tenure --store sqlite:other.db run -w 5 other --ttl 1m --",
    "docker exec -u www app",
    "docker exec --user www -e A=1 app",
    "docker exec -it --env=A=1 app",
    "docker compose -f shop.yml exec -T app",
    "podman run --rm -v /srv:/srv image",
];

#[test]
fn every_check_sees_through_every_wrapper() {
    let commands = [
        ("WRAPPER sh -c './work; echo done'", Some("status of its last command")),
        ("WRAPPER bash --noprofile -xc './work; echo done'", Some("status of its last command")),
        ("WRAPPER bash -o nounset -c -- './work; echo done'", Some("status of its last command")),
        ("WRAPPER su - www -c './work; echo done'", Some("status of its last command")),
        ("WRAPPER flock own -c \"sh -c './work; echo done'\"", Some("status of its last command")),
        ("./work; WRAPPER curl https://example.com", Some("status of its last command")),
        ("./work | WRAPPER tee log", Some("status of its last program")),
        ("WRAPPER tar c /srv | ./upload", Some("status of its last program")),
        ("WRAPPER ssh -p 22 db1 tar c /srv | ./upload", Some("status of its last program")),
        ("WRAPPER dash -c './work &2> log'", Some("without its lock")),
        ("WRAPPER su -s /bin/sh www -c './work &2> log'", Some("without its lock")),
        ("./work | WRAPPER grep -v noise", Some("the exit code of `grep -v`")),
        ("WRAPPER logrotate shop.conf", Some("maintains the machine")),
        ("WRAPPER hostname | grep -q web1 && ./work", Some("tests the hostname")),
        ("[ $(WRAPPER date +\\%u) = 1 ] && ./work", Some("the date test")),
        ("WRAPPER sh -euc './work; echo done'", None),
        ("WRAPPER sh ./work -c 'a; echo done'", None),
        ("WRAPPER su - www -c './work &> log'", None),
        ("./work | WRAPPER head -1 | logger", None),
        ("WRAPPER ./report logrotate", None),
    ];
    for (command, warning) in commands {
        // Jobs that share a file of flock would get another warning.
        let lines = WRAPPERS.map(|wrapper| format!("@daily {}\n", command.replace("WRAPPER", wrapper)));
        let lines = lines.iter().enumerate().map(|(index, line)| line.replace(" own ", &format!(" own{index} ")));
        let checked = check(lines.collect::<String>());

        for (index, wrapper) in WRAPPERS.iter().enumerate() {
            let place = format!("shop:{}: ", index + 1);
            let said: Vec<&String> = checked.said.iter().filter(|said| said.starts_with(&place)).collect();
            let is_right = match warning {
                Some(warning) => matches!(said[..], [one] if one.contains(warning) && !one.contains("hunter2")),
                None => said.is_empty(),
            };
            let code = if warning == Some("without its lock") { 64 } else { 0 };
            assert!(checked.code == code && is_right, "{}: {said:?}", command.replace("WRAPPER", wrapper));
        }
    }
}
