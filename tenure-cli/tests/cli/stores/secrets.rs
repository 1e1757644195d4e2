//! No password reaches any output.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use tenure::ErrorKind;
use tenure::internals::{Layout, has_secrets, with_absolute_files, without_secrets};

use crate::support::{Store, code, text};

/// Each piece of a password contains it.
const MARK: &str = "zqzq";

/// URLs with a password, `PW`. In the URL of a node it is `INNER`.
const FORMS: &[&str] = &[
    "postgres://al:PW@HOST/db",
    "postgresql://al:PW@HOST/db?sslmode=disable",
    "postgres://al@HOST/db?password=PW",
    "postgres://al@HOST/db?listen_url=postgres%3A%2F%2Fal%3AINNER%40HOST%2Fdb",
    "redis://:PW@HOST/1",
    "valkeys://al:PW@HOST?prefix=a#insecure",
    "redis+unix:///no/such/socket?p%61ssword=PW&db=1",
    "redis-sentinel://al:PW@HOST/main?sentinel_password=PW",
    "redis-cluster://:PW@HOST",
    "redlock://al:PW@HOST",
    "ring:?node=redis%3A%2F%2F%3AINNER%40HOST",
    "redlock:?node=postgres%3A%2F%2Fal%3AINNER%40HOST%2Fdb",
    #[cfg(feature = "etcd")]
    "etcd://al:PW@HOST?prefix=a",
];

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn url(form: &str, password: &str, port: u16) -> String {
    form.replace("HOST", &format!("127.0.0.1:{port}")).replace("INNER", &encoded(password)).replace("PW", password)
}

fn passwords() -> impl Strategy<Value = String> {
    let signs =
        prop::collection::vec(select(&["?", "@", ":", "/", "#", "&", "=", ",", "%", " ", "[", "'", "é"][..]), 0..4);
    signs.prop_map(|signs| signs.iter().fold(MARK.to_owned(), |text, sign| text + sign + MARK))
}

fn check<S: Strategy>(cases: u64, values: S, test: impl Fn(S::Value)) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seed = number("TENURE_SEED").unwrap_or(0);
    let cases = number("TENURE_CASES").unwrap_or(cases) as u32;
    let config = Config { cases, rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..Config::default() };
    let checked = TestRunner::new(config).run(&values, |value| {
        test(value);
        Ok(())
    });
    checked.unwrap_or_else(|failure| panic!("{failure}\nto run it again: TENURE_SEED={seed} TENURE_CASES={cases}"));
}

#[test]
fn a_password_is_hidden_whether_its_url_is_accepted_or_refused() {
    let is_hidden = |(form, password, is_encoded): (&str, String, bool)| {
        let url = url(form, &if is_encoded { encoded(&password) } else { password }, 1);
        let layout = Layout::of(&url);
        assert!(has_secrets(&url) && !format!("{layout:?}").contains(MARK), "{url}: {layout:?}");
        assert!(layout.is_ok() || !is_encoded, "{url}: {layout:?}");
        if layout.is_ok() {
            let shown = without_secrets(&url);
            assert!(!shown.contains(MARK) && Layout::of(&shown).is_ok(), "{url}: {shown}");
        }
    };
    check(1_000, (select(FORMS), passwords(), any::<bool>()), is_hidden);
    // Few combinations of three signs look like another URL, so chance would rarely find them.
    for (form, n) in FORMS.iter().flat_map(|form| (0..7 * 7 * 7).map(move |n| (*form, n))) {
        let [a, b, c] = [n % 7, n / 7 % 7, n / 49].map(|n| ["?", "@", ":", "/", "&", "=", ","][n]);
        is_hidden((form, ["", a, b, c, ""].join(MARK), false));
    }
}

#[test]
fn any_text_is_a_url_or_gets_a_short_error() {
    let schemes = "memory sqlite postgres etcd etcds redis rediss unix redis-sentinel redis-cluster redlock ring x";
    let pieces = "/ ? & = @ : , # % %ff %00 [ ] [::1] é \n a 0 99999999999999999999 5s LONG ?prefix= ?node= ?ca= ?create= ?port= \
                  ?connect_timeout= ?sslmode= memory: #insecure";
    let words = |text: &'static str| select(text.split(' ').collect::<Vec<_>>());
    let urls = (words(schemes), words(": :// ://a ://a/0"), prop::collection::vec(words(pieces), 0..6));
    check(3_000, urls, |(scheme, start, pieces)| {
        let url = format!("{scheme}{start}{}", pieces.concat()).replace("LONG", &"a".repeat(3_000));
        let forms = [without_secrets(&url), with_absolute_files(&url, ".".as_ref())];
        match Layout::of(&url) {
            Ok(_) => assert!(forms.iter().all(|url| Layout::of(url).is_ok()), "{forms:?}"),
            Err(error) => assert!(error.kind() == ErrorKind::Invalid && error.to_string().len() < 2_000, "{error:?}"),
        }
    });
}

/// All that the command prints for that store, with the environment of its child.
fn outputs(url: &str) -> String {
    let store = Store::sqlite();
    let commands: [&[&str]; 5] =
        [&["ls"], &["show", "x", "--json"], &["doctor"], &["run", "-v", "-n", "x", "--", "env"], &["ls", url]];
    let outputs = commands.map(|args| store.output(&[&["--store", url], args].concat()));
    outputs.iter().map(|output| text(&output.stdout) + &text(&output.stderr)).collect()
}

#[test]
fn no_command_prints_the_password_of_a_store_that_is_down() {
    let port = testkit::free_port();
    check(10, (select(FORMS), passwords()), |(form, password)| {
        let said = outputs(&url(form, &encoded(&password), port));
        assert!(!said.is_empty() && !said.contains(MARK), "{said}");
    });
}

#[test]
fn no_command_prints_the_password_of_a_store_that_works() {
    let (postgres, redis) = (testkit::Postgres::start_fast(), testkit::Redis::start_with(&["--requirepass", MARK]));
    postgres.psql(&format!("CREATE USER odd SUPERUSER PASSWORD '{MARK}?{MARK}'"));
    let odd = url("postgres://odd:PW?PW@HOST/postgres", MARK, postgres.port());
    assert_eq!(code(Store::at(odd.clone()).output(&["migrate"]).status), 0);
    for url in [odd, url("redis://PW@HOST", MARK, redis.port())] {
        let said = outputs(&url);
        assert!(said.contains("TENURE_FENCE=") && !said.contains(MARK), "{said}");
    }
}
