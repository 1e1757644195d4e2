//! Gives a kubeconfig the meaning that it has for kubectl, where kube reads it differently.

use std::fs::File;
use std::io::{Read, read_to_string};
use std::net::IpAddr;

use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use kube::Config;
use kube::config::{Kubeconfig, KubeconfigError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The longest token, in bytes.
const MAX_TOKEN: u64 = 64 * 1024;

/// An empty text counts as no setting. `kubectl config` writes such texts itself.
pub(super) fn without_empty_texts(mut file: Kubeconfig) -> Kubeconfig {
    fn clean<T: Serialize + DeserializeOwned>(part: &mut T) {
        let Ok(Value::Object(mut fields)) = serde_json::to_value(&*part) else { return };
        fields.retain(|_, value| value != "");
        if let Ok(cleaned) = serde_json::from_value(fields.into()) {
            *part = cleaned;
        }
    }
    file.current_context.take_if(|name| name.is_empty());
    file.contexts.iter_mut().for_each(|named| clean(&mut named.context));
    file.clusters.iter_mut().for_each(|named| clean(&mut named.cluster));
    file.auth_infos.iter_mut().for_each(|named| clean(&mut named.auth_info));
    file
}

/// The settings of the current context. kube would compare NO_PROXY with the proxy's address instead of the server's.
pub(super) fn config(file: Kubeconfig) -> Result<Config, KubeconfigError> {
    let context = file.contexts.iter().find(|named| Some(&named.name) == file.current_context.as_ref());
    let name = context.and_then(|named| Some(&named.context.as_ref()?.cluster));
    let cluster = file.clusters.iter().find(|named| Some(&named.name) == name);
    let own_proxy = cluster.and_then(|named| named.cluster.as_ref()?.proxy_url.clone());
    let mut config = Config::try_from(file)?;
    let proxy = own_proxy.or_else(|| proxy(&config.cluster_url, |name| std::env::var(name).ok()));
    config.proxy_url = proxy.map(|url| url.parse()).transpose().map_err(KubeconfigError::ParseProxyUrl)?;
    Ok(config)
}

/// The proxy that the variables choose for a server.
fn proxy(server: &Uri, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let read =
        |name: &str| [name, &name.to_lowercase()].into_iter().filter_map(&variable).find(|text| !text.is_empty());
    let (name, port) = if has_tls(server) { ("HTTPS_PROXY", 443) } else { ("HTTP_PROXY", 80) };
    let proxy = read(name).map(|url| if url.contains("://") { url } else { format!("http://{url}") })?;
    let (host, port) = (server.host()?.trim_matches(['[', ']']), format!(":{}", server.port_u16().unwrap_or(port)));
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    // The matcher knows neither ports nor `*.`, and its `*` matches no IP address.
    let list = read("NO_PROXY").unwrap_or_default().replace("*.", ".");
    let hosts: Vec<&str> = list.split(',').map(|entry| entry.trim().trim_end_matches(&port)).collect();
    // We only ask whether it would use a proxy, so any address will do.
    let is_listed = Matcher::builder().all("http://proxy").no(hosts.join(",")).build().intercept(server).is_none();
    (!is_local && !is_listed && !hosts.contains(&"*")).then_some(proxy)
}

/// Chooses among the user's credentials. The error says why they cannot be used, and quotes none of them.
pub(super) fn choose_login(config: &mut Config) -> Result<(), &'static str> {
    let login = &mut config.auth_info;
    if !has_tls(&config.cluster_url) {
        // kubectl sends no credentials without TLS, but it still impersonates.
        (login.token, login.token_file, login.username, login.exec, login.auth_provider) = Default::default();
    }
    if let Some(path) = &login.token_file {
        match File::open(path).and_then(|file| read_to_string(file.take(MAX_TOKEN))) {
            Ok(token) if !token.trim().is_empty() => login.token = Some(token.trim().into()),
            _ if login.token.is_some() => {}
            _ => return Err("its tokenFile is empty or cannot be read"),
        }
    }
    let has_certificate = login.client_certificate.is_some() || login.client_certificate_data.is_some();
    login.exec.take_if(|_| has_certificate);
    // kube would panic.
    let fields = serde_json::to_value(&*login).unwrap_or_default();
    if fields["token"].as_str().is_some_and(|token| token.contains(char::is_control)) {
        return Err("its token has a line break or another control character");
    }
    Ok(())
}

fn has_tls(server: &Uri) -> bool {
    server.scheme_str() != Some("http")
}

#[cfg(test)]
mod tests {
    use super::proxy;

    #[test]
    fn no_proxy_names_the_servers_that_are_reached_directly() {
        for (server, list, is_direct) in [
            ("https://api.example.com", "", false),
            ("https://api.example.com", "gate", false),
            ("https://api.example.com", "other, example.com", true),
            ("https://api.example.com", "*.example.com", true),
            ("https://api.example.com:6443", "api.example.com:6443", true),
            ("https://api.example.com:6443", "api.example.com:443", false),
            ("https://192.0.2.7:6443", "192.0.2.0/24", true),
            ("https://192.0.2.7:6443", "*", true),
            ("https://[::1]:6443", "", true),
            ("http://api.example.com", "", true),
        ] {
            let variable = |name: &str| match name {
                "https_proxy" => Some("gate:3128".to_owned()),
                "NO_PROXY" => Some(list.to_owned()),
                _ => None,
            };
            let expected = (!is_direct).then_some("http://gate:3128");
            assert_eq!(proxy(&server.parse().unwrap(), variable).as_deref(), expected, "{server} {list}");
        }
    }
}
