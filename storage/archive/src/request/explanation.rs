//! Rewrites the error messages of the object store client as one line that names the cause.
//!
//! The client does not export the types of these errors, so this module has to read their text.

/// A part of the URL at which a client without keys asks for credentials, and the variable that would hold a key.
const METADATA_PATHS: [(&str, &str); 4] = [
    ("/latest/api/token", "AWS_ACCESS_KEY_ID"),
    ("/latest/meta-data/", "AWS_ACCESS_KEY_ID"),
    ("/computeMetadata/", "GOOGLE_SERVICE_ACCOUNT"),
    ("/metadata/identity/", "AZURE_STORAGE_ACCOUNT_KEY"),
];

/// Returns the message to show for the client's `message`, which includes the error's causes.
pub(super) fn explain(message: &str) -> String {
    let is_url = |word: &&str| word.starts_with("http://") || word.starts_with("https://");
    let url = message.split(' ').find(is_url).and_then(|url| url.split('?').next()).unwrap_or("the service");
    if let Some((_, variable)) = METADATA_PATHS.iter().find(|(path, _)| url.contains(*path)) {
        let reason = message.split_once(" - ").map_or(message, |(_, reason)| reason);
        return format!(
            "no credentials: {variable} is not set, and the instance metadata service provided none ({})",
            one_line(reason)
        );
    }
    if message.contains("URL scheme is not allowed") {
        let prefix = match message.split(' ').nth(1) {
            Some("GCS") => "GOOGLE",
            Some("MicrosoftAzure") => "AZURE",
            _ => "AWS",
        };
        return format!("{url} does not use TLS; use an https:// endpoint, or set {prefix}_ALLOW_HTTP=true");
    }
    let Some(code) = element(message, "Code") else { return one_line(message) };
    let cause = match code {
        "NoSuchKey" | "BlobNotFound" => "the object was not found",
        "NoSuchBucket" | "ContainerNotFound" => "the bucket does not exist; create it, or correct the URL",
        "InvalidAccessKeyId" => "the service does not know the access key; check AWS_ACCESS_KEY_ID",
        "SignatureDoesNotMatch" => "the service rejects the secret key; check AWS_SECRET_ACCESS_KEY",
        "AuthenticationFailed" => {
            "the service rejects the credentials; check AZURE_STORAGE_ACCOUNT_NAME and the key or token"
        }
        _ => {
            let text = element(message, "Message").and_then(|text| text.lines().next());
            text.unwrap_or("the request failed").trim_end_matches('.')
        }
    };
    let status = message.split_once("status code: ").and_then(|(_, rest)| rest.split(':').next());
    one_line(&format!("{cause} ({} from {url}: {code})", status.unwrap_or("error")))
}

/// Returns the text of the first XML element with this name.
pub(super) fn element<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message.split_once(&format!("<{name}>"))?.1.split('<').next()
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reduces_an_xml_response_to_its_cause() {
        for (code, cause) in [
            ("NoSuchBucket", "the bucket does not exist; create it, or correct the URL"),
            ("SignatureDoesNotMatch", "the service rejects the secret key; check AWS_SECRET_ACCESS_KEY"),
            ("ExpiredToken", "The text of the service"),
        ] {
            let message = format!(
                "Generic S3 error: Error performing list request: Error performing GET http://host/b?list-type=2 in \
                 3ms - Server returned non-2xx status code: 403 Forbidden: <?xml version=\"1.0\"?>\n<Error><Code>{code}\
                 </Code><Message>The text of the service.\nRequestId:1</Message></Error>"
            );
            assert_eq!(explain(&message), format!("{cause} (403 Forbidden from http://host/b: {code})"));
        }
        assert_eq!(explain("502 Bad Gateway: <html>\n</html>"), "502 Bad Gateway: <html> </html>");
    }

    #[test]
    fn names_the_variable_that_is_missing() {
        let failed = |store: &str, url: &str, reason: &str| {
            explain(&format!(
                "Generic {store} error: Error performing PUT {url} in 2s - HTTP error: {reason}"
            ))
        };
        assert_eq!(
            failed("S3", "http://metadata.test/latest/api/token", "timed out"),
            "no credentials: AWS_ACCESS_KEY_ID is not set, and the instance metadata service provided none (HTTP \
             error: timed out)"
        );
        for (store, prefix) in [("S3", "AWS"), ("GCS", "GOOGLE"), ("MicrosoftAzure", "AZURE")] {
            assert_eq!(
                failed(store, "http://host/b", "builder error: URL scheme is not allowed"),
                format!(
                    "http://host/b does not use TLS; use an https:// endpoint, or set {prefix}_ALLOW_HTTP=true"
                )
            );
        }
    }
}
