//! The parameters of a connection, from where libpq takes them: the URL, then a service file, then the `PG*` variables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::base::error::{Error, Result, invalid};
use crate::base::system::{self, libpq};
use crate::store::builtin::parse_url;
use crate::store::shared::net::read_file;
use crate::store::shared::url::{decode, short, wrong_value};

/// The parameters that have a variable.
const VARIABLES: [(&str, &str); 27] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("service", "PGSERVICE"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("sslmode", "PGSSLMODE"),
    ("requiressl", "PGREQUIRESSL"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("gssencmode", "PGGSSENCMODE"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
];

/// The other parameters: of libpq, of frameworks, and our own.
const OTHERS: &str = "fallback_application_name keepalives keepalives_idle keepalives_interval keepalives_count \
    tcp_user_timeout load_balance_hosts replication ssl sslaccept schema search_path pgbouncer listen_url password_file pool_size \
    idle_timeout";

/// Other clients' names for parameters.
const ALIASES: [(&str, &str); 9] = [
    ("currentSchema", "search_path"),
    ("ApplicationName", "application_name"),
    ("connectTimeout", "connect_timeout"),
    ("keepalives_retries", "keepalives_count"),
    ("ssl-mode", "sslmode"),
    ("ssl-root-cert", "sslrootcert"),
    ("ssl-ca", "sslrootcert"),
    ("ssl-cert", "sslcert"),
    ("ssl-key", "sslkey"),
];

/// Parameters of other clients that decide neither where a lock lives nor how safe the connection is.
const IGNORED: &str = "client_encoding sslcompression sslpassword ssl_max_protocol_version krbsrvname gsslib gssdelegation \
    min_protocol_version max_protocol_version supa workaround connection_limit pool_timeout socket_timeout statement_cache_size \
    statement-cache-capacity prepared_statements prepareThreshold pool pool_mode pool_max_conns pool_min_conns encoding charset \
    serverVersion timezone TimeZone uselibpqcompat";

/// The largest password file or service file, in bytes.
const MAX_FILE: usize = 1 << 20;

/// The value of each parameter, and the name under which it was given.
#[derive(Default)]
pub(super) struct Conninfo(BTreeMap<&'static str, (String, &'static str)>);

impl Conninfo {
    /// Reads a URL, or the form `host=db1 dbname=shop`.
    pub(super) fn read(text: &str) -> Result<Self> {
        let mut info = Self::default();
        match text.split(':').next().is_some_and(|start| start.contains('=')) {
            true => info.add(&as_url(keywords(text)?))?,
            false => info.add(text)?,
        }
        if let Some(name) = info.get("service").map(str::to_owned).or_else(|| variable("PGSERVICE")) {
            info.add(&as_url(service(&name)?))?;
        }
        for (name, source) in VARIABLES {
            info.offer(name, variable(source), source);
        }
        info.read_synonyms()?;
        Ok(info)
    }

    /// Adds the parameters of a URL that are not set yet. Its options go before its other parts.
    fn add(&mut self, url: &str) -> Result<()> {
        let mut url = parse_url(url)?;
        let Some(hosts) = url.hosts.filter(|_| url.scheme.family.name() == "postgres") else {
            return Err(invalid("invalid Postgres URL: expected postgres://user:password@host:port/database"));
        };
        let demands_tls = self.get("sslmode").is_none() && ends_with_demand_for_tls(&url.options.rest());
        let names = VARIABLES.iter().map(|(name, _)| *name).chain(OTHERS.split(' '));
        for (written, name) in names.map(|name| (name, name)).chain(ALIASES) {
            let mut values = url.options.take_all(written);
            if matches!(name, "schema" | "search_path") && values.iter().any(|value| *value != values[0]) {
                return Err(invalid(format!("the postgres URL contains the option {written:?} twice: remove one")));
            }
            let is_list = matches!(name, "host" | "hostaddr" | "port") && values.len() > 1;
            self.offer(name, if is_list { Some(values.join(",")) } else { values.pop() }, written);
        }
        if demands_tls && matches!(self.get("sslmode"), Some("disable" | "allow" | "prefer")) {
            self.0.insert("sslmode", ("require".to_owned(), "ssl"));
        }
        // It comes from an unset variable in a template. It would move the locks, or cancel what a `PG*` variable demands.
        let is_empty = |name: &&str| self.0.get(name).is_some_and(|(value, _)| value.is_empty());
        if let Some(name) =
            ["schema", "search_path", "sslmode", "channel_binding", "gssencmode"].into_iter().find(is_empty)
        {
            return Err(invalid(format!("the option {name} is empty: give it a value, or remove it")));
        }
        IGNORED.split(' ').for_each(|name| drop(url.options.take_all(name)));
        // There are too many to list.
        url.options.finish_with("those of psql, and schema, listen_url, password_file, pool_size, idle_timeout")?;

        let (hosts, ports): (Vec<_>, Vec<_>) = hosts.split(',').map(host_and_port).unzip();
        for (name, value) in [
            ("host", Some(decode(&hosts.join(","), "host")?)),
            ("port", Some(decode(&ports.join(","), "port")?)),
            ("dbname", Some(decode(url.path.get(1..).unwrap_or_default(), "database")?)),
            ("user", url.user()?),
            ("password", url.password()?),
        ] {
            self.offer(name, value.filter(|value| !value.is_empty()), name);
        }
        self.read_synonyms()
    }

    /// Other ways to say `sslmode`.
    fn read_synonyms(&mut self) -> Result<()> {
        let strict = self.choice("sslaccept", &[("strict", Some("verify-full")), ("accept_invalid_certs", None)])?;
        if let Some(mode) = strict.flatten().filter(|_| self.get("sslmode") != Some("disable")) {
            self.0.insert("sslmode", (mode.to_owned(), "sslaccept"));
        }
        let mode = self.get("ssl").map(|value| match value {
            "true" | "1" => "require",
            "false" | "0" => "disable",
            mode => mode,
        });
        self.offer("sslmode", mode.map(str::to_owned), "ssl");
        self.offer("sslmode", (self.get("requiressl") == Some("1")).then(|| "require".to_owned()), "requiressl");
        Ok(())
    }

    fn offer(&mut self, name: &'static str, value: Option<String>, source: &'static str) {
        if let Some(value) = value {
            self.0.entry(name).or_insert((value, source));
        }
    }

    /// A parameter's value, unless it is empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|(value, _)| &**value).filter(|value| !value.is_empty())
    }

    /// The option or variable that has set a parameter.
    pub(super) fn source(&self, name: &'static str) -> &'static str {
        self.0.get(name).map_or(name, |(_, source)| source)
    }

    pub(super) fn parsed<T>(
        &self,
        name: &'static str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        self.get(name)
            .map(|value| parse(value).ok_or_else(|| wrong_value(self.source(name), value, expected)))
            .transpose()
    }

    pub(super) fn choice<T: Copy>(&self, name: &'static str, values: &[(&str, T)]) -> Result<Option<T>> {
        let expected = values.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(" or ");
        self.parsed(name, &expected, |value| Some(values.iter().find(|(word, _)| *word == value)?.1))
    }

    /// Zero and less mean the default.
    pub(super) fn number(&self, name: &'static str) -> Result<Option<u32>> {
        let number = self.parsed(name, "a whole number", |value| value.trim().parse::<i32>().ok())?;
        Ok(number.filter(|number| *number > 0).map(i32::unsigned_abs))
    }

    /// The file that a parameter names, or that file among the user's files for libpq if it exists.
    pub(super) fn file(&self, name: &str, at_home: impl AsRef<Path>) -> Option<PathBuf> {
        match self.get(name) {
            Some(path) => Some(std::path::absolute(path).unwrap_or_else(|_| path.into())),
            None => Some(libpq::home()?.join(at_home)).filter(|path| path.exists()),
        }
    }

    /// The error for a safeguard that this client lacks. To connect without it would be unsafe.
    pub(super) fn unsupported(&self, name: &'static str, instead: &str) -> Error {
        invalid(format!(
            "tenure cannot check what {} demands, so it does not connect. Use {instead} instead",
            self.source(name)
        ))
    }
}

/// In libpq, `ssl=true` and `requiressl=1` are spellings of `sslmode=require`, and the last of them all counts.
fn ends_with_demand_for_tls(options: &str) -> bool {
    let demands = |option: &str| matches!(option, "ssl=true" | "requiressl=1");
    options.rsplit('&').find(|option| demands(option) || option.starts_with("sslmode=")).is_some_and(demands)
}

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

fn host_and_port(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':').unwrap_or(port)),
        None => text.split_once(':').unwrap_or((text, "")),
    }
}

fn as_url(pairs: Vec<(String, String)>) -> String {
    let encoded = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let options: Vec<_> = pairs.iter().map(|(name, value)| format!("{}={}", encoded(name), encoded(value))).collect();
    format!("postgres:///?{}", options.join("&"))
}

/// Reads `name=value name = 'a value'`.
fn keywords(mut text: &str) -> Result<Vec<(String, String)>> {
    let wrong =
        || invalid("invalid Postgres connection string: expected name=value, with a value in '…' if it has spaces");
    let mut pairs = Vec::new();
    while !text.trim().is_empty() {
        let (name, rest) = text.split_once('=').ok_or_else(wrong)?;
        let (value, rest) = match rest.trim_start().strip_prefix('\'') {
            Some(quoted) => Some(field(quoted, |c| c == '\'')).filter(|(_, rest)| rest.is_some()).ok_or_else(wrong)?,
            None => field(rest.trim_start(), char::is_whitespace),
        };
        pairs.push((name.trim().to_owned(), value));
        text = rest.unwrap_or_default();
    }
    Ok(pairs)
}

/// The text before the first separator that has no backslash before it, and the text after it.
fn field(text: &str, is_end: fn(char) -> bool) -> (String, Option<&str>) {
    let (mut chars, mut value) = (text.chars(), String::new());
    while let Some(c) = chars.next() {
        if is_end(c) {
            return (value, Some(chars.as_str()));
        }
        value.push(if c == '\\' { chars.next().unwrap_or(c) } else { c });
    }
    (value, None)
}

fn read_text(path: &Path) -> std::io::Result<String> {
    read_file(path, MAX_FILE).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// The parameters of a service, from the user's file or the system's.
fn service(name: &str) -> Result<Vec<(String, String)>> {
    let own = variable("PGSERVICEFILE").map(PathBuf::from).or_else(|| Some(libpq::home()?.join(".pg_service.conf")));
    let folder = variable("PGSYSCONFDIR").or(libpq::SYSTEM_FOLDER.map(str::to_owned));
    let system = folder.map(|folder| Path::new(&folder).join("pg_service.conf"));
    let heading = format!("[{name}]");
    for path in own.into_iter().chain(system).filter(|path| path.exists()) {
        let wrong = |why: &str| invalid(format!("the service file {} cannot be read: {why}", path.display()));
        let text = read_text(&path).map_err(|error| wrong(&error.to_string()))?;
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        if lines.any(|line| line.starts_with(&heading)) {
            let pair = |line: &str| line.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
            let pairs: Option<Vec<_>> = lines.take_while(|line| !line.starts_with('[')).map(pair).collect();
            let mut pairs = pairs.ok_or_else(|| wrong("expected name=value in each line"))?;
            // Here the first value counts.
            let mut seen = std::collections::BTreeSet::new();
            pairs.retain(|(name, _)| seen.insert(name.clone()));
            return Ok(pairs);
        }
    }
    Err(invalid(format!(
        "no Postgres service is named {:?}. Add it to {}.pg_service.conf, or correct service or PGSERVICE",
        short(name),
        libpq::HOME
    )))
}

/// The password in a file like `.pgpass` for a host, port, database and user. The error says why there is none.
pub(crate) fn saved_password(path: &Path, wanted: [&str; 4]) -> Result<String, String> {
    let unreadable = |error| format!("{} cannot be read: {error}", path.display());
    let metadata = path.metadata().map_err(unreadable)?;
    if !metadata.is_file() || !system::is_private(&metadata) {
        return Err(format!(
            "{} is ignored unless it is a file that only its owner can use: chmod 600",
            path.display()
        ));
    }
    let password = |mut line: &str| {
        for wanted in wanted {
            let (value, rest) = field(line, |c| c == ':');
            line = rest.filter(|_| value == wanted || line.starts_with("*:"))?;
        }
        Some(field(line, |c| c == ':').0)
    };
    let text = read_text(path).map_err(unreadable)?;
    text.lines().find_map(password).ok_or_else(|| format!("{} has no line for {}", path.display(), wanted.join(":")))
}
