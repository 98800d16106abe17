//! Finds the access rules in the label `arpanet.caddy`, and the services that it names, as in `forward_auth login:4180`.

use std::collections::BTreeSet;

/// The directives and subdirectives whose arguments are addresses.
const WITH_ADDRESSES: [&str; 4] = ["forward_auth", "php_fastcgi", "reverse_proxy", "to"];

/// The words by which directives deny requests.
const ACCESS_WORDS: &str =
    "basic_auth basicauth forward_auth client_ip remote_ip abort 401 403 404";

/// Whether directives might deny requests.
pub fn has_access_rule(directives: &str) -> bool {
    let mut words = directives.split_whitespace();
    words.any(|word| ACCESS_WORDS.split(' ').any(|known| known == word))
}

/// Returns the name, in lower case, and the port of each address whose host has no dot.
pub fn named_services(directives: &str) -> BTreeSet<(String, u16)> {
    let mut services = BTreeSet::new();
    let text = directives.replace("\r\n", "\n").replace("\\\n", " ");
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let words = line.split_whitespace();
        let words = Vec::from_iter(words.take_while(|word| !word.starts_with('#')));
        if let [first, arguments @ ..] = &*words
            && WITH_ADDRESSES.contains(first)
        {
            services.extend(arguments.iter().copied().filter_map(parse_address));
        } else if let Some(marker) = words.last().and_then(|word| word.strip_prefix("<<")) {
            // Skips the text of a heredoc.
            lines.find(|line| line.trim_start().starts_with(marker));
        }
    }
    services
}

fn parse_address(word: &str) -> Option<(String, u16)> {
    let word = word.trim_matches(['"', '`']).to_lowercase();
    let (scheme, address) = word.split_once("://").unwrap_or(("http", &word));
    let (name, port) = match address.split_once(':') {
        Some((name, port)) => (name, port.parse().ok().filter(|port| *port != 0)?),
        None if scheme == "https" => (address, 443),
        None => (address, 80),
    };
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_service = !name.is_empty() && name != "localhost" && name.bytes().all(is_allowed);
    is_service.then(|| (name.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_each_form_of_an_address_and_no_other_word() {
        let directives = "
            # reverse_proxy comment:1
            redir /old new
            respond /status <<TEXT
                to the status page
                TEXT 200
            forward_auth @private Login:4180 { # other:1
                uri verify
            }
            reverse_proxy /api* \"https://api\" \\\n h2c://rpc_2:50051
            reverse_proxy * example.com:80 192.168.8.5:80 localhost:1 :80 unix//run/a {
                to files
            }
            php_fastcgi php:9000\r\n";
        let found = named_services(directives).into_iter();
        assert_eq!(
            Vec::from_iter(found.map(|(name, port)| format!("{name}:{port}"))),
            [
                "api:443",
                "files:80",
                "login:4180",
                "php:9000",
                "rpc_2:50051"
            ]
        );
    }
}
