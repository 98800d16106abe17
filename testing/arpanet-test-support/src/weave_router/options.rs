//! The arguments of weaver that arpanet2 uses. Others are rejected.

use std::path::PathBuf;

#[derive(Debug, Clone, Default)]
pub(super) struct Options {
    pub(super) host: Option<String>,
    pub(super) port: u16,
    pub(super) name: String,
    pub(super) nickname: String,
    pub(super) bridge: String,
    pub(super) prefix: String,
    pub(super) http: String,
    /// 0 means no limit.
    pub(super) connection_limit: usize,
    pub(super) peers: Vec<String>,
}

impl Options {
    /// Parses the arguments, one per line.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut options = Self {
            port: 6783,
            connection_limit: 200,
            ..Self::default()
        };
        let mut words = text.lines();
        while let Some(word) = words.next() {
            if !word.starts_with("--") {
                options.peers.push(word.to_owned());
                continue;
            }
            if matches!(word, "--no-dns" | "--no-fastdp") {
                continue;
            }
            let value = words
                .next()
                .ok_or(format!("flag needs an argument: {word}"))?;
            let text = value.to_owned();
            match word {
                "--host" => options.host = Some(text),
                "--port" => options.port = value.parse().map_err(|_| format!("{word}: {value}"))?,
                "--conn-limit" => {
                    options.connection_limit =
                        value.parse().map_err(|_| format!("{word}: {value}"))?
                }
                "--name" => options.name = text,
                "--nickname" => options.nickname = text,
                "--weave-bridge" => options.bridge = text,
                "--db-prefix" => options.prefix = text,
                "--http-addr" => options.http = text,
                "--datapath" | "--mtu" => {}
                "--docker-api" | "--ipalloc-range" | "--status-addr" if value.is_empty() => {}
                _ => {
                    return Err(format!(
                        "flag provided but not supported here: {word} {value:?}"
                    ));
                }
            }
        }
        Ok(options)
    }

    pub(super) fn database(&self) -> PathBuf {
        PathBuf::from(format!("{}data.db", self.prefix))
    }

    /// Returns the address to listen on.
    pub(super) fn listen(&self) -> (&str, u16) {
        (self.host.as_deref().unwrap_or("0.0.0.0"), self.port)
    }
}
