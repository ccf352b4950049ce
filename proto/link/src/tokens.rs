//! Bearer tokens for callers without a certificate. A token is either static, with its hash listed in a file,
//! or a JWT from a configured issuer. Both configuration files are in the component's credentials directory.

mod keys;
mod remote;
mod signature;

use crate::LinkError;
use crate::access::{LabelScope, Peer, Role};
use heddle_proto::Hash;
use jsonwebtoken::dangerous::{insecure_decode, insecure_decode_claims};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation, decode_header, get_current_timestamp};
use keys::Keys;
use remote::RemoteKeys;
use serde::Deserialize;
use serde_json::{Map, Value};
use signature::verified_claims;
use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;

/// The name of the file of static tokens. Each line has a name, roles, the token's hash and an optional label
/// scope.
pub const TOKENS: &str = "tokens";
/// The name of the file that configures the issuers of JWTs.
pub const ISSUERS: &str = "issuers.json";
const EXPIRED: &str = "the token has expired";
/// The accepted JWT signature algorithms. All are asymmetric, so only the issuer can sign a token.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

/// The static tokens and JWT issuers that a component accepts.
#[derive(Default)]
pub(crate) struct Tokens {
    fixed: HashMap<Hash, Peer>,
    issuers: Vec<Issuer>,
}

/// The errors found while reading the files.
#[derive(Default)]
pub(crate) struct Problems {
    /// Invalid files or lines. They prevent a process from starting.
    pub files: Vec<LinkError>,
    /// The errors in grants (the rules that give roles to JWTs). An invalid grant admits no token, but does
    /// not prevent the process from starting.
    pub grants: Vec<LinkError>,
}

/// An entry of [`ISSUERS`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IssuerEntry {
    issuer: String,
    audience: String,
    /// The file with the issuer's public keys (a JWK set), relative to the directory.
    keys: Option<String>,
    /// Whether to fetch the keys through OpenID Connect discovery.
    #[serde(default)]
    discovery: bool,
    /// The URL from which to fetch the keys.
    jwks_uri: Option<String>,
    /// The file with the CAs to trust when fetching the keys, relative to the directory.
    ca_file: Option<String>,
    refresh_seconds: Option<NonZeroU32>,
    /// The rules that give roles to this issuer's tokens. Each grant is parsed separately, so that an invalid
    /// grant does not invalidate the others.
    grants: Vec<Value>,
}

/// A grant (a rule that gives roles to tokens), as it is written in the file [`ISSUERS`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GrantEntry {
    #[serde(default)]
    claims: Map<String, Value>,
    /// Confirms that the grant is meant for every user of the issuer.
    #[serde(default)]
    any_subject: bool,
    roles: Vec<String>,
    #[serde(default)]
    only: LabelScope,
}

/// An issuer of JWTs.
struct Issuer {
    /// The `iss` claim of its tokens.
    name: String,
    /// The `aud` claim that its tokens must have.
    audience: String,
    keys: Keys,
    /// The rules that give roles to tokens. The first grant that matches a token applies.
    grants: Vec<Grant>,
}

struct Grant {
    /// The claims that a token must have.
    claims: Map<String, Value>,
    /// The roles to give, or empty if the grant is invalid. An invalid grant refuses the tokens that it
    /// matches, because a later grant might give them more access.
    roles: BTreeSet<Role>,
    only: LabelScope,
}

impl Tokens {
    /// Reads the files [`TOKENS`] and [`ISSUERS`] from a directory. Both are optional.
    ///
    /// An invalid file, line or grant admits no caller. Its earlier contents are not used instead, because
    /// they could include a token that has since been removed. The exception is an issuer's file of public
    /// keys, which is usually downloaded. If that file is unreadable, the issuer keeps the keys that it has
    /// in `previous`. Fetched keys are also kept, as long as their source is unchanged.
    pub(crate) fn read(dir: &Path, previous: &Tokens) -> (Tokens, Problems) {
        let mut tokens = Tokens::default();
        let mut problems = Problems::default();
        let mut text = |name| read_optional(dir, name).map_err(|error| problems.files.push(error)).ok()?;
        let fixed = text(TOKENS);
        let issuers = text(ISSUERS);
        for (number, line) in (1..).zip(fixed.unwrap_or_default().lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            match parse(line) {
                Ok((hash, peer)) => drop(tokens.fixed.insert(hash, peer)),
                Err(what) => problems.files.push(invalid(dir, TOKENS, format!("line {number}: {what}"))),
            }
        }
        match serde_json::from_str::<Vec<IssuerEntry>>(issuers.as_deref().unwrap_or("[]")) {
            Ok(entries) => {
                for entry in entries {
                    let known = tokens.issuers.iter().chain(&previous.issuers);
                    match Keys::read(dir, &entry, known, &mut problems) {
                        Ok(keys) => tokens.issuers.push(Issuer::new(dir, entry, keys, &mut problems)),
                        Err(error) => {
                            // A later entry for the same issuer could give this entry's tokens more access.
                            problems.files.push(error);
                            tokens.issuers.clear();
                            break;
                        }
                    }
                }
            }
            Err(error) => problems.files.push(invalid(dir, ISSUERS, error.to_string())),
        }
        (tokens, problems)
    }

    /// Returns the holder of a token, or the reason why the token is invalid.
    pub(crate) fn peer(&self, token: &str) -> Result<Peer, String> {
        if let Some(peer) = self.fixed.get(&Hash::of(token.as_bytes())) {
            return Ok(peer.clone());
        }
        let unknown = || "the token is not known to this cluster".to_string();
        let header = decode_header(token).map_err(|_| unknown())?;
        // Report an expired token as expired even if no key verifies its signature. The issuer has often
        // replaced its key since it signed the token, and the caller needs a new token in any case.
        let mut reason = if claims_past_expiry(token) {
            EXPIRED.into()
        } else if let Some((issuer, _)) = self
            .remote_issuers_of(token)
            .find(|(issuer, remote)| remote.is_failing() && !issuer.has_signed(token))
        {
            format!("the token's key is unknown, and the server cannot fetch the keys of {}", issuer.name)
        } else {
            unknown()
        };
        for issuer in self.issuers.iter().filter(|_| ALGORITHMS.contains(&header.alg)) {
            let mut rules = Validation::new(header.alg);
            rules.set_issuer(&[&issuer.name]);
            rules.set_audience(&[&issuer.audience]);
            rules.set_required_spec_claims(&["exp", "iss", "aud"]);
            rules.validate_nbf = true;
            for key in issuer.keys.candidates(header.kid.as_deref()) {
                match verified_claims(token, &key, &rules) {
                    Ok(claims) => return issuer.grant(&claims),
                    Err(error) => match error.kind() {
                        ErrorKind::ExpiredSignature => reason = EXPIRED.into(),
                        ErrorKind::ImmatureSignature => reason = "the token is not valid yet".into(),
                        ErrorKind::InvalidAudience => {
                            reason = format!("the token is not for the audience {:?}", issuer.audience);
                        }
                        _ => {}
                    },
                }
            }
        }
        Err(reason)
    }

    /// Fetches the keys of the issuer that a token names, if none of the known keys has signed the token.
    pub(crate) async fn fetch_keys_for(&self, token: &str) {
        if claims_past_expiry(token) {
            return;
        }
        // Entries for different audiences share their keys, which need only one fetch.
        let mut fetched: Vec<&Arc<RemoteKeys>> = vec![];
        for (issuer, remote) in self.remote_issuers_of(token).collect::<Vec<_>>() {
            if !issuer.has_signed(token) && !fetched.iter().any(|other| Arc::ptr_eq(other, remote)) {
                remote.fetch_on_demand(|| issuer.has_signed(token)).await;
                fetched.push(remote);
            }
        }
    }

    /// Starts the periodic fetches of issuers' keys that are due.
    pub(crate) fn fetch_due_keys(&self) {
        self.issuers.iter().filter_map(|issuer| issuer.keys.remote()).for_each(RemoteKeys::fetch_if_due);
    }

    /// Returns the configured issuers with fetched keys whose name is the token's unverified `iss` claim.
    fn remote_issuers_of(&self, token: &str) -> impl Iterator<Item = (&Issuer, &Arc<RemoteKeys>)> {
        let claims = insecure_decode::<Value>(token).ok();
        let claims = claims.filter(|token| ALGORITHMS.contains(&token.header.alg)).map(|token| token.claims);
        let is_named =
            move |issuer: &&Issuer| claims.as_ref().is_some_and(|claims| claims["iss"] == issuer.name);
        self.issuers.iter().filter(is_named).filter_map(|issuer| Some((issuer, issuer.keys.remote()?)))
    }
}

/// Returns the token in an `Authorization` header. The name of the scheme is case-insensitive (RFC 9110).
pub(crate) fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

/// Returns rules that check a token's signature, but none of its claims.
fn signature_only(algorithm: Algorithm) -> Validation {
    let mut rules = Validation::new(algorithm);
    rules.required_spec_claims.clear();
    rules.validate_exp = false;
    rules.validate_aud = false;
    rules
}

/// Returns whether the expiry time in a token's `exp` claim has passed. This does not verify the signature,
/// so use the result only to choose an error message, never to accept a token.
fn claims_past_expiry(token: &str) -> bool {
    let expiry = insecure_decode_claims::<Value>(token).ok().and_then(|claims| claims["exp"].as_f64());
    expiry.is_some_and(|expiry| {
        expiry < get_current_timestamp().saturating_sub(Validation::default().leeway) as f64
    })
}

impl Issuer {
    fn new(dir: &Path, entry: IssuerEntry, keys: Keys, problems: &mut Problems) -> Issuer {
        let IssuerEntry { issuer: name, audience, grants: entries, .. } = entry;
        let mut grants = vec![];
        for (number, entry) in (1..).zip(&entries) {
            let what = match Grant::parse(entry) {
                Ok(Some(grant)) => {
                    grants.push(grant);
                    continue;
                }
                Ok(None) => {
                    "it would admit every token of the issuer; add \"claims\" that identify the owner, \
                             or confirm it with \"any_subject\": true"
                        .to_string()
                }
                Err(what) => {
                    // Keep the invalid grant without roles, so that it refuses the tokens that it matches. If
                    // its claims are unreadable, it could be meant for any token, so it matches all of them.
                    let claims = entry["claims"].as_object().cloned().unwrap_or_default();
                    grants.push(Grant { claims, roles: BTreeSet::new(), only: LabelScope::new() });
                    format!("{what}; tokens that it may be meant for are refused")
                }
            };
            let what = format!("grant {number} of {name} is disabled: {what}");
            problems.grants.push(invalid(dir, ISSUERS, what));
        }
        Issuer { name, audience, keys, grants }
    }

    /// Returns whether one of the known keys verifies the token's signature.
    fn has_signed(&self, token: &str) -> bool {
        let Ok(header) = decode_header(token) else { return false };
        let rules = signature_only(header.alg);
        self.keys
            .candidates(header.kid.as_deref())
            .iter()
            .any(|key| verified_claims(token, key, &rules).is_ok())
    }

    fn grant(&self, claims: &Map<String, Value>) -> Result<Peer, String> {
        let name = claims.get("sub").and_then(Value::as_str).unwrap_or_default();
        let fits = |grant: &&Grant| {
            grant.claims.iter().all(|(claim, wanted)| claim_matches(claims.get(claim), wanted))
        };
        let grant = self.grants.iter().find(fits).filter(|grant| !grant.roles.is_empty());
        let grant = grant.ok_or_else(|| format!("no grant matches the token of {name:?}"))?;
        Ok(Peer::Known { name: name.into(), roles: grant.roles.clone(), only: grant.only.clone() })
    }
}

impl Grant {
    /// Parses a grant. Returns `None` if the grant is well formed, but matches every user of the issuer and
    /// does not confirm this with `any_subject`.
    fn parse(entry: &Value) -> Result<Option<Grant>, String> {
        let entry = GrantEntry::deserialize(entry).map_err(|error| error.to_string())?;
        if entry.roles.is_empty() {
            return Err("the grant has no roles".into());
        }
        let roles = entry.roles.iter().map(|role| role.parse()).collect::<Result<_, _>>()?;
        let is_confirmed = entry.any_subject || restricts_subject(&entry.claims);
        Ok(is_confirmed.then_some(Grant { claims: entry.claims, roles, only: entry.only }))
    }
}

/// Returns whether the claims limit a grant to some of the issuer's users. `iss` and `aud` do not count: with
/// a public issuer such as GitHub Actions, every user gets the same `iss` and can choose any `aud`.
fn restricts_subject(claims: &Map<String, Value>) -> bool {
    claims.keys().any(|claim| claim != "iss" && claim != "aud")
}

fn invalid(dir: &Path, name: &str, what: String) -> LinkError {
    LinkError::Credentials { path: dir.join(name), what }
}

/// Reads a file, or returns `None` if it does not exist.
fn read_optional(dir: &Path, name: &str) -> Result<Option<String>, LinkError> {
    let path = dir.join(name);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(LinkError::file("read", &path)),
    }
}

/// Returns whether a claim equals `wanted` or is a list that contains it.
fn claim_matches(claim: Option<&Value>, wanted: &Value) -> bool {
    match claim {
        Some(Value::Array(several)) if !wanted.is_array() => several.contains(wanted),
        claim => claim == Some(wanted),
    }
}

/// Formats a line of the [`TOKENS`] file for a new static token.
pub fn line(name: &str, roles: &[Role], token: &str, only: &LabelScope) -> String {
    let roles: Vec<String> = roles.iter().map(ToString::to_string).collect();
    let mut line = format!("{name} {} {}", roles.join(","), Hash::of(token.as_bytes()));
    for (key, value) in only {
        line += &format!(" {key}={value}");
    }
    line
}

fn parse(line: &str) -> Result<(Hash, Peer), String> {
    let mut words = line.split_whitespace();
    let (Some(name), Some(roles), Some(hash)) = (words.next(), words.next(), words.next()) else {
        return Err("expected NAME ROLE[,ROLE] HASH [KEY=VALUE ...], as `heddle token` writes it".into());
    };
    let roles: BTreeSet<Role> = roles.split(',').map(str::parse).collect::<Result<_, _>>()?;
    let hash = hash.parse().map_err(|_| format!("{hash:?} is not a valid token hash"))?;
    let label = |word: &str| {
        let (key, value) =
            word.split_once('=').ok_or_else(|| format!("{word:?} is not of the form KEY=VALUE"))?;
        Ok::<_, String>((key.to_string(), value.to_string()))
    };
    let only = words.map(label).collect::<Result<LabelScope, _>>()?;
    Ok((hash, Peer::Known { name: name.into(), roles, only }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
    use serde_json::json;
    use std::time::{SystemTime, UNIX_EPOCH};

    const UNKNOWN: Result<Peer, &str> = Err("the token is not known to this cluster");

    fn read(dir: &Path) -> (Tokens, Problems) {
        Tokens::read(dir, &Tokens::default())
    }

    fn sign(header: Value, claims: Value, key: &rcgen::KeyPair) -> String {
        let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key.serialize_der(), &random)
            .unwrap();
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(key.sign(&random, message.as_bytes()).unwrap()))
    }

    /// Writes the configuration files for a JWT issuer with these grants. Returns a token that the issuer has
    /// signed for the repository `acme/kernel`.
    fn write_issuer(dir: &Path, grants: &Value) -> String {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let part = |from| URL_SAFE_NO_PAD.encode(&key.public_key_raw()[from..from + 32]);
        let keys = json!({ "keys": [{ "kty": "EC", "crv": "P-256", "x": part(1), "y": part(33) }] });
        std::fs::write(dir.join("ci.json"), keys.to_string()).unwrap();
        let issuers = json!([{ "issuer": "ci", "audience": "heddle", "keys": "ci.json", "grants": grants }]);
        std::fs::write(dir.join(ISSUERS), issuers.to_string()).unwrap();
        let claims = json!({ "iss": "ci", "aud": "heddle", "exp": u32::MAX, "repository": "acme/kernel" });
        sign(json!({ "alg": "ES256" }), claims, &key)
    }

    #[test]
    fn an_invalid_grant_refuses_the_tokens_that_it_may_be_meant_for() {
        let dir = tempfile::tempdir().unwrap();
        let ours = json!({ "repository": "acme/kernel" });
        let other = json!({ "repository": "acme/other" });
        for (first, errors, expected) in [
            (json!({ "roles": ["admin"] }), 1, Some(Role::Reader)),
            (json!({ "claims": {}, "roles": ["admin"] }), 1, Some(Role::Reader)),
            (
                json!({ "claims": { "iss": "ci", "aud": "heddle" }, "roles": ["admin"] }),
                1,
                Some(Role::Reader),
            ),
            (json!({ "any_subject": true, "roles": ["admin"] }), 0, Some(Role::Admin)),
            (json!({ "claims": other, "roles": ["boss"] }), 1, Some(Role::Reader)),
            // A typo in the grant that matches a token must not let the token fall through to a later grant.
            (json!({ "claims": ours, "roles": ["boss"] }), 1, None),
            (json!({ "claims": ours, "roles": [] }), 1, None),
            (json!({ "claims": ours, "roles": ["admin"], "olny": {} }), 1, None),
            (json!({ "claim": ours, "roles": ["reader"] }), 1, None),
            (json!({ "claims": "acme/kernel", "roles": ["reader"] }), 1, None),
            (json!({ "any_subject": true, "roles": ["boss"] }), 1, None),
            (json!({ "any_subject": "yes", "roles": ["reader"] }), 1, None),
            (json!({ "roles": ["boss"] }), 1, None),
            (json!("reader"), 1, None),
        ] {
            let token = write_issuer(dir.path(), &json!([first, { "claims": ours, "roles": ["reader"] }]));
            let (tokens, problems) = read(dir.path());
            assert_eq!((problems.files.len(), problems.grants.len()), (0, errors), "{first}");
            let peer =
                |role| Peer::Known { name: String::new(), roles: [role].into(), only: LabelScope::new() };
            assert_eq!(tokens.peer(&token).ok(), expected.map(peer), "{first}");
        }
    }

    #[test]
    fn only_an_unreadable_key_set_keeps_its_previous_contents() {
        let dir = tempfile::tempdir().unwrap();
        for (file, text, is_admitted) in
            [("ci.json", "", true), ("ci.json", r#"{"keys": []}"#, false), (ISSUERS, "[", false)]
        {
            let token = write_issuer(dir.path(), &json!([{ "any_subject": true, "roles": ["reader"] }]));
            let (previous, _) = read(dir.path());
            std::fs::write(dir.path().join(file), text).unwrap();
            let (tokens, problems) = Tokens::read(dir.path(), &previous);
            assert_eq!(
                (tokens.peer(&token).is_ok(), problems.files.len()),
                (is_admitted, 1),
                "{file}: {text}"
            );
        }
    }

    #[test]
    fn keys_of_unknown_kinds_are_not_usable() {
        let key = |alg| json!({ "kty": "EC", "crv": "P-256", "alg": alg, "x": "AA", "y": "AA" });
        let set = json!({ "keys": [{}, { "kty": "none of ours" }, key("ECDH-ES"), key("ES256")] });
        assert_eq!(remote::KeySet::deserialize(set).unwrap().usable().len(), 1);
    }

    #[test]
    fn static_token_is_identified_by_its_hash() {
        let dir = tempfile::tempdir().unwrap();
        let only = LabelScope::from([("team".into(), "kernel".into())]);
        let ann = line("ann", &[Role::Reader, Role::Recorder], "secret", &only);
        std::fs::write(dir.path().join(TOKENS), format!("# a comment\r\n\r\n{ann}\r\n")).unwrap();
        let tokens = read(dir.path()).0;
        let roles = BTreeSet::from([Role::Reader, Role::Recorder]);
        assert_eq!(tokens.peer("secret"), Ok(Peer::Known { name: "ann".into(), roles, only }));
        assert_eq!(tokens.peer("secrets").as_ref().map_err(String::as_str), UNKNOWN.as_ref().map_err(|e| *e));
        for (text, what) in [
            ("ann reader", "expected NAME"),
            ("ann boss 00", "\"boss\""),
            ("ann reader 00", "not a valid token hash"),
            (&format!("{ann} team"), "not of the form KEY=VALUE"),
        ] {
            std::fs::write(dir.path().join(TOKENS), text).unwrap();
            let error = read(dir.path()).1.files[0].to_string();
            assert!(error.contains("line 1") && error.contains(what), "{error}");
        }
    }

    #[test]
    fn jwt_gets_the_roles_of_its_grant() {
        let dir = tempfile::tempdir().unwrap();
        let ours = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let part = |from| URL_SAFE_NO_PAD.encode(&ours.public_key_raw()[from..from + 32]);
        let keys = json!({ "keys": [
            { "kty": "none of ours" },
            { "kty": "EC", "crv": "P-256", "alg": "ES256", "kid": "1", "x": part(1), "y": part(33) },
        ] });
        std::fs::write(dir.path().join("ci.json"), keys.to_string()).unwrap();
        let issuers = json!([{ "issuer": "https://ci.example", "audience": "heddle", "keys": "ci.json", "grants": [
            { "claims": { "repository": "acme/kernel" }, "roles": ["recorder"], "only": { "team": "kernel" } },
            { "claims": { "groups": "staff" }, "roles": ["reader"] },
        ] }]);
        std::fs::write(dir.path().join(ISSUERS), issuers.to_string()).unwrap();
        let tokens = read(dir.path()).0;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let token = |key: &rcgen::KeyPair, change: Value| {
            let mut claims =
                json!({ "iss": "https://ci.example", "aud": "heddle", "sub": "job", "exp": now + 600 });
            claims.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
            sign(json!({ "alg": "ES256", "kid": "1" }), claims, key)
        };
        let Ok(Peer::Known { name, roles, only }) =
            tokens.peer(&token(&ours, json!({ "repository": "acme/kernel" })))
        else {
            panic!("the token was refused")
        };
        assert_eq!((name.as_str(), roles, only["team"].as_str()), ("job", [Role::Recorder].into(), "kernel"));
        assert!(
            tokens.peer(&token(&ours, json!({ "groups": ["staff", "all"] }))).is_ok(),
            "a list claim must match by element"
        );
        for (key, change, reason) in [
            (&ours, json!({}), "no grant matches the token of \"job\""),
            (&ours, json!({ "groups": "staff", "exp": now - 600 }), "the token has expired"),
            (&ours, json!({ "groups": "staff", "aud": "others" }), "not for the audience \"heddle\""),
            (&ours, json!({ "groups": "staff", "iss": "https://other.example" }), "not known"),
            (&ours, json!({ "groups": "staff", "nbf": now + 600 }), "the token is not valid yet"),
            (&other, json!({ "groups": "staff", "exp": now - 600 }), "the token has expired"),
            (&other, json!({ "groups": "staff" }), "not known"),
        ] {
            let error = tokens.peer(&token(key, change)).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
