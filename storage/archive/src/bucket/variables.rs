//! Checks the environment variables that configure an object store.
//!
//! The `object_store` crate accepts any value, and panics later if it cannot make a URL or an HTTP header from it.

use anyhow::{Result, bail};
use std::collections::BTreeMap;

/// The values that a variable may have.
#[derive(Clone, Copy)]
enum Form {
    /// An `http://` or `https://` URL.
    Url,
    /// Like `Url`, but the client ignores whitespace around it.
    TrimmedUrl,
    /// A part of a host name.
    Name,
    /// Any text without control characters. It may be secret.
    Line,
}

/// The form of some variables. Both lists of names are separated by spaces.
struct Rule {
    form: Form,
    names: &'static str,
    /// The variables that lift the rule, usually because the client then ignores the values.
    unless: &'static str,
}

const fn rule(form: Form, names: &'static str, unless: &'static str) -> Rule {
    Rule { form, names, unless }
}

const S3: &[Rule] = &[
    rule(Form::Url, "AWS_ENDPOINT_URL_S3", ""),
    rule(Form::Url, "AWS_ENDPOINT AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
    rule(
        Form::Url,
        "AWS_ENDPOINT_URL_STS AWS_METADATA_ENDPOINT AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "AWS_ACCESS_KEY_ID",
    ),
    rule(Form::Line, "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_TOKEN", ""),
    rule(Form::Line, "AWS_ROLE_ARN AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ACCESS_KEY_ID"),
    rule(Form::Line, "AWS_REGION AWS_ALLOW_HTTP", ""),
    rule(Form::Line, "AWS_DEFAULT_REGION", "AWS_REGION"),
    // Without an endpoint, the region becomes part of the host name.
    rule(Form::Name, "AWS_REGION", "AWS_ENDPOINT AWS_ENDPOINT_URL AWS_ENDPOINT_URL_S3"),
    rule(Form::Name, "AWS_DEFAULT_REGION", "AWS_REGION AWS_ENDPOINT AWS_ENDPOINT_URL AWS_ENDPOINT_URL_S3"),
];

const GOOGLE: &[Rule] = &[
    rule(Form::Url, "GOOGLE_BASE_URL", ""),
    rule(Form::Line, "GOOGLE_SERVICE_ACCOUNT GOOGLE_SERVICE_ACCOUNT_PATH", ""),
    rule(Form::Line, "GOOGLE_BEARER_TOKEN GOOGLE_ALLOW_HTTP", ""),
];

const AZURE: &[Rule] = &[
    rule(Form::TrimmedUrl, "AZURE_STORAGE_ENDPOINT AZURE_ENDPOINT", "AZURE_STORAGE_USE_EMULATOR"),
    rule(Form::TrimmedUrl, "AZURITE_BLOB_STORAGE_URL", "AZURE_STORAGE_ENDPOINT AZURE_ENDPOINT"),
    rule(
        Form::Url,
        "AZURE_AUTHORITY_HOST AZURE_STORAGE_AUTHORITY_HOST AZURE_MSI_ENDPOINT AZURE_IDENTITY_ENDPOINT",
        "AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_ACCESS_KEY",
    ),
    rule(Form::Name, "AZURE_STORAGE_ACCOUNT_NAME", ""),
    rule(Form::Line, "AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_ACCESS_KEY AZURE_STORAGE_MASTER_KEY", ""),
    rule(Form::Line, "AZURE_STORAGE_TOKEN AZURE_ALLOW_HTTP", ""),
    rule(
        Form::Line,
        "AZURE_CLIENT_ID AZURE_CLIENT_SECRET AZURE_TENANT_ID",
        "AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_ACCESS_KEY",
    ),
];

/// Fails if this process has an invalid variable for the service with this URL scheme.
pub(super) fn check_environment(scheme: &str) -> Result<()> {
    // The client ignores variables that are not UTF-8.
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    check(scheme, &variables.collect())
}

fn check(scheme: &str, variables: &BTreeMap<String, String>) -> Result<()> {
    let rules = match scheme {
        "s3" => S3,
        "gs" => GOOGLE,
        _ => AZURE,
    };
    let is_set = |name: &str| variables.get(name).is_some_and(|value| value != "false");
    for rule in rules.iter().filter(|rule| !rule.unless.split(' ').any(is_set)) {
        for name in rule.names.split(' ') {
            if let Some(value) = variables.get(name) {
                rule.form.check(name, value)?;
            }
        }
    }
    let id = "AWS_ACCESS_KEY_ID";
    let secret = "AWS_SECRET_ACCESS_KEY";
    if scheme == "s3" && variables.contains_key(id) != variables.contains_key(secret) {
        let (present, missing) = if variables.contains_key(id) { (id, secret) } else { (secret, id) };
        bail!("{present} is set, but {missing} is not; set both");
    }
    Ok(())
}

impl Form {
    fn check(self, name: &str, value: &str) -> Result<()> {
        let value = if matches!(self, Form::TrimmedUrl) { value.trim() } else { value };
        if value.contains(char::is_control) {
            bail!(
                "{name} contains a newline or another control character; remove it (`echo` adds a newline, \
                 `printf %s` does not)"
            );
        }
        let is_name = value.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let expected = match self {
            Form::Url | Form::TrimmedUrl if !is_url(value) => "a URL like https://HOST or http://HOST:PORT",
            Form::Name if !is_name => "only letters, digits and hyphens",
            _ => return Ok(()),
        };
        // A URL may contain a password or a signature.
        let shown = if value.contains(['@', '?']) { String::new() } else { format!("={value:?}") };
        bail!("{name}{shown} is invalid: expected {expected}")
    }
}

/// Returns whether `text` is an HTTP URL. `Url::parse` alone is too lenient, because it repairs mistakes that the
/// client's other parser rejects.
fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    ["http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known))
        && !rest.starts_with('/')
        && rest.chars().all(|c| c.is_ascii_graphic() && !"\"<>\\^`{|}".contains(c))
        && reqwest::Url::parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_pairs(scheme: &str, pairs: &[(&str, &str)]) -> Result<()> {
        check(scheme, &pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect())
    }

    #[test]
    fn names_the_invalid_variable_but_no_secret() {
        for (scheme, name, value, expected) in [
            ("s3", "AWS_ENDPOINT", "127.0.0.1:9000", "expected a URL"),
            ("s3", "AWS_ENDPOINT", "", "expected a URL"),
            ("s3", "AWS_ENDPOINT", "user:hidden@host", "expected a URL"),
            ("s3", "AWS_ENDPOINT_URL", "http://host:99999", "expected a URL"),
            ("s3", "AWS_ENDPOINT_URL_S3", "http://host ", "expected a URL"),
            ("s3", "AWS_ENDPOINT_URL_STS", "host:443", "expected a URL"),
            ("s3", "AWS_REGION", "eu west", "expected only letters"),
            ("s3", "AWS_REGION", "eu-west-1\n", "newline"),
            ("s3", "AWS_ACCESS_KEY_ID", "hidden\n", "newline"),
            ("s3", "AWS_SECRET_ACCESS_KEY", "hidden\r\n", "newline"),
            ("s3", "AWS_ACCESS_KEY_ID", "hidden", "AWS_SECRET_ACCESS_KEY is not"),
            ("gs", "GOOGLE_BASE_URL", "localhost:4443", "expected a URL"),
            ("az", "AZURE_STORAGE_ENDPOINT", "localhost:10000", "expected a URL"),
            ("az", "AZURE_STORAGE_ACCOUNT_NAME", "account\n", "newline"),
            ("az", "AZURE_STORAGE_TOKEN", "hidden\n", "newline"),
        ] {
            let error = check_pairs(scheme, &[(name, value)]).unwrap_err().to_string();
            assert!(
                error.starts_with(name) && error.contains(expected) && !error.contains("hidden"),
                "{error}"
            );
        }
    }

    #[test]
    fn accepts_values_that_work_or_are_not_used() {
        check_pairs("s3", &[]).unwrap();
        check_pairs("s3", &[("AWS_ENDPOINT", "http://[::1]:9000/"), ("AWS_REGION", "")]).unwrap();
        check_pairs("s3", &[("AWS_ENDPOINT", "host"), ("AWS_ENDPOINT_URL_S3", "https://host")]).unwrap();
        check_pairs("gs", &[("AWS_ENDPOINT", "host"), ("GOOGLE_SERVICE_ACCOUNT_KEY", "{\n}\n")]).unwrap();
        check_pairs("az", &[("AZURE_STORAGE_ENDPOINT", "https://host/account\n")]).unwrap();
    }
}
