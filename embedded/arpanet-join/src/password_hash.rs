//! Argon2id hash of the cluster's password (RFC 9106), which a node needs to admit others.

use argon2::{Algorithm, Argon2, Params};
use arpanet_core::admission::{Password, PasswordVerifier, Secret};
use arpanet_core::blocking::run_blocking;
use arpanet_core::{Error, ErrorKind, Result};
use rayon::ThreadPoolBuilder;
use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization;
use zeroize::Zeroizing;

use crate::identity::random_bytes;

/// Cost of the password hash: memory, passes and lanes of Argon2id.
///
/// ```
/// use arpanet_join::KdfParams;
/// assert!(KdfParams::new(32 * 1024, 3, 1).is_ok());
/// assert!(KdfParams::new(64 * 1024 * 1024, 3, 1).is_err()); // 64 GiB
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KdfParams {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

/// Allowed memory.
const MEMORY_KIB: std::ops::RangeInclusive<u32> = 8 * 1024..=256 * 1024;
const PASSES: std::ops::RangeInclusive<u32> = 1..=16;
const LANES: std::ops::RangeInclusive<u32> = 1..=4;
/// Limit of memory times passes, which is one to two seconds on one core.
const MAX_TOTAL_KIB: u64 = 1024 * 1024;

impl KdfParams {
    /// Checks and returns parameters: memory in KiB (8 to 256 MiB), passes (1 to 16) and lanes (1 to 4). Memory times
    /// passes must not exceed 1 GiB.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) for values outside of these ranges.
    pub fn new(memory_kib: u32, passes: u32, lanes: u32) -> Result<Self> {
        let params = Self {
            memory_kib,
            passes,
            lanes,
        };
        params.check()?;
        Ok(params)
    }

    /// Checks the ranges. Deserialized parameters are not trusted: they come from files and from unauthenticated seeds.
    fn check(self) -> Result<()> {
        let is_valid = MEMORY_KIB.contains(&self.memory_kib)
            && PASSES.contains(&self.passes)
            && LANES.contains(&self.lanes)
            && u64::from(self.memory_kib) * u64::from(self.passes) <= MAX_TOTAL_KIB;
        if is_valid {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::InvalidInput,
            format!(
                "Argon2id with {} KiB, {} passes and {} lanes is outside of the allowed range",
                self.memory_kib, self.passes, self.lanes
            ),
        )
        .with_hint(
            "use 8 to 256 MiB, 1 to 16 passes and 1 to 4 lanes, with at most 1 GiB in all passes",
        ))
    }
}

impl Default for KdfParams {
    /// 32 MiB, 3 passes and 2 lanes. Each lane has its own thread, so two cores need half the time for the same work.
    fn default() -> Self {
        Self {
            memory_kib: 32 * 1024,
            passes: 3,
            lanes: 2,
        }
    }
}

/// The Argon2id hash of a cluster's password, with its salt and cost.
///
/// Anyone with the hash can join the cluster and admit others, as with the password. Only root should be able to read
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PasswordHash {
    pub(crate) kdf: KdfParams,
    pub(crate) salt: [u8; 16],
    hash: Secret<32>,
}

impl PasswordHash {
    /// Hashes a password with a new salt. Blocks for the duration of the hash.
    pub(crate) fn new(password: &Password, kdf: KdfParams) -> Result<Self> {
        Self::with_salt(password, kdf, *random_bytes()?)
    }

    /// Hashes a password with the salt of a cluster. Blocks for the duration of the hash.
    pub(crate) fn with_salt(password: &Password, kdf: KdfParams, salt: [u8; 16]) -> Result<Self> {
        kdf.check()?;
        let hash_error = |source: argon2::Error| {
            Error::new(ErrorKind::Internal, "the password can't be hashed")
                .with_hint(source.to_string())
        };
        let params =
            Params::new(kdf.memory_kib, kdf.passes, kdf.lanes, Some(32)).map_err(hash_error)?;
        let argon2 = Argon2::new(Algorithm::Argon2id, argon2::Version::V0x13, params);
        let mut hash = Zeroizing::new([0; 32]);
        // The global pool would keep a thread for each core until the process ends.
        let threads = ThreadPoolBuilder::new()
            .num_threads(kdf.lanes as usize)
            .build()
            .map_err(|source| {
                Error::new(ErrorKind::Internal, "could not start threads").with_source(source)
            })?;
        threads
            .install(|| {
                argon2.hash_password_into(password.expose().as_bytes(), &salt, hash.as_mut())
            })
            .map_err(hash_error)?;
        Ok(Self {
            kdf,
            salt,
            hash: Secret::from_bytes(*hash),
        })
    }

    /// Serializes the hash, for members to distribute after a password change.
    pub(crate) fn to_verifier(&self) -> Result<PasswordVerifier> {
        let bytes = serde_json::to_vec(self).map_err(|source| {
            Error::new(ErrorKind::Internal, "the password hash can't be serialized")
                .with_source(source)
        })?;
        PasswordVerifier::from_bytes(bytes)
    }

    /// Parses the result of
    /// [`Admission::create_password_verifier`](arpanet_core::admission::Admission::create_password_verifier).
    ///
    /// # Errors
    /// [`Incompatible`](ErrorKind::Incompatible) if the bytes can't be parsed;
    /// [`InvalidInput`](ErrorKind::InvalidInput) if the cost is outside of the allowed range.
    pub fn from_verifier(verifier: &PasswordVerifier) -> Result<Self> {
        let hash: Self = serde_json::from_slice(verifier.expose()).map_err(|_| {
            // The parser's error is not added, because it can quote the secret.
            Error::new(
                ErrorKind::Incompatible,
                "this version can't parse the hash of the new password",
            )
            .with_hint("install the same version of arpanet2 on all nodes")
        })?;
        hash.kdf.check()?;
        Ok(hash)
    }

    pub(crate) const fn hash(&self) -> &Secret<32> {
        &self.hash
    }
}

/// Returns a password as people type it, or `None` if nothing would remain of it.
///
/// Removes spaces, byte order marks and zero-width spaces at both ends, and carriage returns before line feeds. As in RFC 8265, all
/// kinds of spaces become ASCII spaces, and accents are composed (NFC). A join tries this form first, and then the given one.
///
/// ```
/// use arpanet_core::admission::Password;
/// let saved = Password::new("\u{feff}Cafe\u{301}s ")?;
/// assert_eq!(arpanet_join::normalize_password(&saved).unwrap().expose(), "Caf\u{e9}s");
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[must_use]
pub fn normalize_password(password: &Password) -> Option<Password> {
    let is_invisible = |letter: char| {
        letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}' | '\u{2060}')
    };
    let text = password.expose().trim_matches(is_invisible);
    // NFC triples the length at most. Growing the buffer would leave copies of the password in memory.
    let mut normalized = Zeroizing::new(String::with_capacity(3 * text.len()));
    for letter in text.nfc() {
        if letter == '\n' && normalized.ends_with('\r') {
            normalized.pop();
        }
        let is_space = letter.is_whitespace() && !letter.is_control();
        normalized.push(if is_space { ' ' } else { letter });
    }
    Password::new(normalized.as_str()).ok()
}

/// Hashes a password on a blocking thread. Without a salt, a new one is generated. If the future is dropped, the hash
/// completes and its result is discarded.
pub(crate) async fn hash_password(
    password: &Password,
    kdf: KdfParams,
    salt: Option<[u8; 16]>,
) -> Result<PasswordHash> {
    let password = password.clone();
    run_blocking(move || match salt {
        Some(salt) => PasswordHash::with_salt(&password, kdf, salt),
        None => PasswordHash::new(&password, kdf),
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depends_on_password_salt_and_cost_and_is_hidden_in_debug_output() {
        let password = Password::new("Apples").unwrap();
        let params = KdfParams::new(8 * 1024, 1, 1).unwrap();
        let hash = PasswordHash::with_salt(&password, params, [1; 16]).unwrap();
        assert_eq!(
            hash,
            PasswordHash::with_salt(&password, params, [1; 16]).unwrap()
        );
        let different = [
            PasswordHash::with_salt(&password, params, [2; 16]).unwrap(),
            PasswordHash::with_salt(&password, KdfParams::new(8 * 1024, 2, 1).unwrap(), [1; 16])
                .unwrap(),
            PasswordHash::with_salt(&Password::new("apples").unwrap(), params, [1; 16]).unwrap(),
        ];
        assert!(different.iter().all(|other| other.hash != hash.hash));
        assert!(format!("{hash:?}").contains("(secret)"));
    }

    #[test]
    fn equals_the_hash_of_earlier_releases() {
        let password = Password::new("Apples").unwrap();
        for (lanes, start) in [
            (1, [126, 219, 243, 77, 115, 237, 213, 135]),
            (2, [8, 65, 123, 159, 217, 8, 145, 198]),
        ] {
            let params = KdfParams::new(8 * 1024, 1, lanes).unwrap();
            let hash = PasswordHash::with_salt(&password, params, [1; 16]).unwrap();
            assert_eq!(hash.hash.expose()[..8], start);
        }
    }

    #[test]
    fn normalizes_only_what_people_cannot_see() {
        let normalize = |text: &str| normalize_password(&Password::new(text).unwrap());
        for (text, expected) in [
            ("\u{feff} Apples\t\u{a0}\u{200b}\r\n", "Apples"),
            ("Cafe\u{301}\u{a0}au  lait", "Caf\u{e9} au  lait"),
            ("two\r\nlines", "two\nlines"),
            ("\"\u{fb01}\tA\"", "\"\u{fb01}\tA\""),
        ] {
            assert_eq!(normalize(text).unwrap().expose(), expected);
        }
        assert!(normalize("\u{feff} ").is_none());
    }

    #[test]
    fn parses_valid_verifiers_only() {
        let password = Password::new("Apples").unwrap();
        let params = KdfParams::new(8 * 1024, 1, 1).unwrap();
        let hash = PasswordHash::with_salt(&password, params, [255; 16]).unwrap();
        let verifier = hash.to_verifier().unwrap();
        assert_eq!(PasswordHash::from_verifier(&verifier).unwrap(), hash);
        for malformed in [
            "{}",
            "x",
            r#"{"kdf":{"memory_kib":4294967295,"passes":9,"lanes":9}"#,
        ] {
            let malformed = PasswordVerifier::from_bytes(malformed.as_bytes().to_vec()).unwrap();
            let error = PasswordHash::from_verifier(&malformed).unwrap_err();
            assert!(!format!("{error:?} {error}").contains("4294967295"));
        }
        let mut invalid = hash;
        invalid.kdf.memory_kib = u32::MAX;
        let invalid = invalid.to_verifier().unwrap();
        let error = PasswordHash::from_verifier(&invalid).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn rejects_invalid_costs_before_allocating() {
        let password = Password::new("Apples").unwrap();
        for (memory_kib, passes, lanes) in [
            (u32::MAX, 1, 1),
            (8 * 1024, u32::MAX, 1),
            (8 * 1024, 1, 5),
            (256 * 1024, 16, 1),
            (8, 1, 1),
            (0, 0, 0),
        ] {
            let kdf = KdfParams {
                memory_kib,
                passes,
                lanes,
            };
            let error = PasswordHash::with_salt(&password, kdf, [0; 16]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{kdf:?}");
        }
    }
}
