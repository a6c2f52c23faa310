//! Tests of the errors an operator sees when a store rejects requests, using each cloud's real client.
//!
//! A loopback listener gives every request the same documented error response. `tests/backup_stores.rs` covers working
//! stores.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::backup::store::probe::{ProbeError, probe};
use crate::backup::store::repository::{Repository, StoreError};
use crate::backup::store::target::{self, Options};

/// The test timeout, which is longer than a client retries an unavailable store.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a server that gives every request the same response. Returns its address.
async fn store(status: &str, body: &str) -> (String, JoinHandle<()>) {
    let (address, serving, _) = scripted_store(vec![answer(status, "application/xml", body)]).await;
    (address, serving)
}

fn answer(status: &str, content_type: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\netag: \"x\"\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    )
}

/// Starts a server that sends `answers` in order, and then repeats the last. Returns its address and the requests that
/// it receives.
async fn scripted_store(answers: Vec<String>) -> (String, JoinHandle<()>, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let serving = tokio::task::spawn(async move {
        let mut answers = answers.into_iter();
        let mut answer = String::new();
        while let Ok((mut connection, _)) = listener.accept().await {
            // A request without a body fits in one read. Others are answered without waiting for the body.
            let mut request = vec![0; 64 * 1024];
            let length = connection.read(&mut request).await.unwrap_or(0);
            seen.lock().push(String::from_utf8_lossy(&request[..length]).into_owned());
            if let Some(next) = answers.next() {
                answer = next;
            }
            let _ = connection.write_all(answer.as_bytes()).await;
            let _ = connection.shutdown().await;
        }
    });
    (address, serving, requests)
}

fn error_body(code: &str, message: &str) -> String {
    format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>{message}</Message></Error>")
}

fn options(pairs: &[(&str, &str)]) -> Options {
    pairs.iter().map(|(option, value)| ((*option).to_owned(), (*value).to_owned())).collect()
}

/// An S3 bucket at an address.
fn bucket(endpoint: &str) -> Repository {
    bucket_with(endpoint, &[])
}

fn bucket_with(endpoint: &str, more: &[(&str, &str)]) -> Repository {
    let mut all = options(&[
        ("aws_endpoint", endpoint),
        ("aws_region", "eu-central-1"),
        ("aws_access_key_id", "me"),
        ("aws_secret_access_key", "hunter2"),
        ("checksum_algorithm", "sha256"),
    ]);
    all.extend(options(more));
    target::open("s3://bucket/prefix", &all).unwrap()
}

/// The error from probing an S3 bucket at `endpoint`.
async fn s3(endpoint: &str) -> ProbeError {
    let repository = bucket(endpoint);
    tokio::time::timeout(TIMEOUT, probe(&repository)).await.expect("the probe finishes in time").unwrap_err()
}

#[tokio::test]
async fn s3_errors_are_classified_and_say_what_to_do() {
    type Predicate = fn(&StoreError) -> bool;
    let cases: [(&str, &str, &str, Predicate, &str); 8] = [
        (
            "404 Not Found",
            "NoSuchBucket",
            "no bucket",
            |error| matches!(error, StoreError::NoBucket { .. }),
            "create it first",
        ),
        (
            "400 Bad Request",
            "AuthorizationHeaderMalformed",
            "the region 'eu-central-1' is wrong; expecting 'us-west-2'",
            |error| matches!(error, StoreError::Region { .. }),
            "set the option aws_region",
        ),
        (
            "301 Moved Permanently",
            "PermanentRedirect",
            "the bucket must be addressed using another endpoint",
            |error| matches!(error, StoreError::Region { .. }),
            "set the option aws_region",
        ),
        (
            "403 Forbidden",
            "RequestTimeTooSkewed",
            "the difference is too large",
            |error| matches!(error, StoreError::Clock { .. }),
            "with NTP",
        ),
        (
            "400 Bad Request",
            "ExpiredToken",
            "the token has expired",
            |error| matches!(error, StoreError::Unauthenticated { .. }),
            "not expired",
        ),
        (
            "403 Forbidden",
            "InvalidAccessKeyId",
            "no such key",
            |error| matches!(error, StoreError::Unauthenticated { .. }),
            "are they set",
        ),
        (
            "403 Forbidden",
            "SignatureDoesNotMatch",
            "wrong secret",
            |error| matches!(error, StoreError::Unauthenticated { .. }),
            "are they set",
        ),
        ("507 Insufficient Storage", "InsufficientStorage", "full", |error| error.is_transient(), "free up space"),
    ];
    for (status, code, message, is_expected, expected) in cases {
        let (address, serving) = store(status, &error_body(code, message)).await;
        let error = s3(&address).await;
        assert!(matches!(&error, ProbeError::Store { source, .. } if is_expected(source)), "{code}: {error}");
        let text = error.to_string();
        assert!(text.contains(expected) && text.contains("s3://bucket/prefix"), "{code}: {text}");
        assert!(!text.contains("hunter2"), "{text}");
        serving.abort();
    }
}

#[tokio::test]
async fn a_forbidden_bucket_names_the_missing_permission() {
    let (address, serving) = store("403 Forbidden", &error_body("AccessDenied", "Access Denied")).await;
    let error = s3(&address).await;
    assert!(matches!(error, ProbeError::Right { right: "list", .. }), "{error}");
    assert!(error.to_string().contains("s3:ListBucket"), "{error}");
    serving.abort();
}

#[tokio::test]
async fn an_unreachable_store_is_not_blamed_on_the_credentials() {
    // The port is free again, so nobody listens there.
    let (address, serving) = store("200 OK", "").await;
    serving.abort();
    assert!(serving.await.unwrap_err().is_cancelled());
    let error = s3(&address).await;
    assert!(matches!(&error, ProbeError::Store { source: StoreError::Failed { .. }, .. }), "{error}");
    assert!(error.to_string().contains("s3://bucket/prefix"), "{error}");
}

#[tokio::test]
async fn a_conditional_write_conflict_is_retried_and_not_mistaken_for_an_existing_object() {
    let conflict = answer("409 Conflict", "application/xml", &error_body("ConditionalRequestConflict", "try again"));
    let answers = vec![conflict.clone(), conflict.clone(), answer("200 OK", "text/plain", "")];
    let (address, serving, requests) = scripted_store(answers).await;
    bucket(&address).create("a", "content".into()).await.unwrap();
    assert_eq!(requests.lock().iter().filter(|request| request.starts_with("PUT")).count(), 3);
    // SHA-256 of "content", as `printf content | openssl dgst -sha256 -binary | base64` has it.
    let checksum = "x-amz-checksum-sha256: 7XACtDnprIRfIjV9giusFERzD722AW0+yUMil7nsn3M=";
    assert!(requests.lock()[2].contains(checksum), "{:?}", requests.lock());
    serving.abort();

    let (address, serving, _) = scripted_store(vec![conflict]).await;
    let error = bucket(&address).create("a", "content".into()).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("try again"), "{error}");
    serving.abort();
}

#[tokio::test]
async fn a_missing_checksum_error_names_the_option_to_set() {
    let message =
        "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters";
    let refused = answer("400 Bad Request", "application/xml", &error_body("InvalidRequest", message));
    let missing = answer("404 Not Found", "application/xml", &error_body("NoSuchKey", "no key"));
    let (address, serving, _) = scripted_store(vec![refused, missing]).await;
    let error = bucket(&address).create("a", "content".into()).await.unwrap_err().to_string();
    assert!(error.contains("set the option checksum_algorithm to sha256"), "{error}");
    serving.abort();
}

#[tokio::test]
async fn a_store_without_conditional_writes_or_without_kms_is_named_as_such() {
    for (message, expected) in [
        ("A header you provided implies functionality that is not implemented", "conditional writes (If-None-Match"),
        ("Server side encryption specified but KMS is not configured", "remove the options aws_sse_kms_key_id"),
    ] {
        let (address, serving) = store("501 Not Implemented", &error_body("NotImplemented", message)).await;
        let error = bucket(&address).create("a", "content".into()).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        serving.abort();
    }
}

#[tokio::test]
async fn the_errors_of_other_s3_stores_say_what_to_do() {
    for (status, code, message, expected) in [
        ("400 Bad Request", "InvalidRegionName", "Must be one of: auto", "set the option aws_region"),
        ("400 Bad Request", "InvalidArgument", "Unsupported header 'If-None-Match'", "conditional writes"),
        ("501 Not Implemented", "NotImplemented", "Header 'x-amz-checksum-sha256'", "remove the option aws_checksum"),
        ("403 Forbidden", "SecondLevelDomainForbidden", "No", "aws_virtual_hosted_style_request to true"),
        ("403 Forbidden", "RequestRateLimitExceeded", "No", "limits the rate of requests"),
        ("404 Not Found", "NoSuchKey", "No", "check that the bucket exists"),
        ("403 Forbidden", "ObjectLockedByBucketPolicy", "No", "a exists already"),
    ] {
        let (address, serving) = store(status, &error_body(code, message)).await;
        let error = bucket(&address).create("a", "content".into()).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{code}: {error}");
        serving.abort();
    }
}

#[tokio::test]
async fn a_listing_that_is_taken_for_an_object_names_the_endpoint_as_the_cause() {
    let (address, serving) = store("404 Not Found", &error_body("NoSuchKey", "no key")).await;
    let error = s3(&address).await.to_string();
    assert!(error.contains("remove the bucket from the endpoint"), "{error}");
    let error = bucket(&address).list("folder", None).await.unwrap_err().to_string();
    assert!(error.contains("remove the bucket from the endpoint"), "{error}");
    serving.abort();
}

#[tokio::test]
async fn a_rate_limited_write_is_repeated_after_the_stores_client_has_given_up() {
    let limited = vec![answer("429 Too Many Requests", "application/xml", &error_body("TooManyRequests", "Later")); 6];
    let accepted = vec![answer("200 OK", "text/plain", "")];
    let (address, serving, _) = scripted_store([limited.clone(), accepted.clone(), limited, accepted].concat()).await;
    bucket(&address).create("a", "content".into()).await.unwrap();
    bucket(&address).delete("a").await.unwrap();
    serving.abort();
}

#[tokio::test]
async fn a_listing_starts_after_a_name_even_if_the_store_ignores_that() {
    let object = |name: &str| {
        let rest = "<Size>1</Size><LastModified>2027-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>prefix/{name}</Key>{rest}</Contents>")
    };
    let listing = format!("<ListBucketResult>{}</ListBucketResult>", ["a/3", "a/1", "a/2"].map(object).concat());
    let (address, serving) = store("200 OK", &listing).await;
    let listed = bucket(&address).list("a", Some("a/1")).await.unwrap();
    assert_eq!(listed.into_iter().map(|object| object.name).collect::<Vec<_>>(), ["a/2", "a/3"]);
    serving.abort();
}

#[tokio::test]
async fn a_cold_object_is_not_blamed_on_the_credentials() {
    let s3 = "<Error><Code>InvalidObjectState</Code><Message>The operation is not valid for the object's storage \
        class</Message><StorageClass>DEEP_ARCHIVE</StorageClass></Error>";
    let blob = error_body("BlobArchived", "This operation is not permitted on an archived blob.");
    for (open, status, body, class) in [
        (bucket as fn(&str) -> Repository, "403 Forbidden", s3, "DEEP_ARCHIVE"),
        (azure, "409 Conflict", &blob, "Archive"),
    ] {
        let (address, serving) = store(status, body).await;
        let error = open(&address).get("a", 1).await.unwrap_err();
        assert!(
            matches!(&error, StoreError::Cold { class: found, .. } if found == class) && !error.is_transient(),
            "{error}"
        );
        serving.abort();
    }
}

#[tokio::test]
async fn a_folder_from_the_console_of_a_bucket_is_empty() {
    let listing = "<ListBucketResult><Contents><Key>prefix/</Key><Size>0</Size>\
        <LastModified>2027-01-01T00:00:00.000Z</LastModified></Contents></ListBucketResult>";
    let (address, serving) = store("200 OK", listing).await;
    assert_eq!(bucket(&address).top().await.unwrap(), (vec![], vec![]));
    serving.abort();
}

#[tokio::test]
async fn an_object_is_deleted_without_a_bulk_request_and_a_kms_key_alone_encrypts() {
    let (address, serving, requests) = scripted_store(vec![answer("200 OK", "text/plain", "")]).await;
    let repository = bucket_with(&address, &[("sse_kms_key_id", "alias/backups")]);
    repository.create("a", "content".into()).await.unwrap();
    repository.delete("a").await.unwrap();
    let requests = requests.lock().clone();
    for header in ["x-amz-server-side-encryption: aws:kms", "encryption-aws-kms-key-id: alias/backups"] {
        assert!(requests[0].contains(header), "{requests:?}");
    }
    assert!(requests[1].starts_with("DELETE /bucket/prefix/a "), "{requests:?}");
    serving.abort();
}

#[tokio::test]
async fn a_self_signed_certificate_is_trusted_only_if_the_operator_names_it() {
    let (address, certificate) = crate::tls::tests::self_signed_server(answer("200 OK", "text/plain", "x")).await;
    let named = ("aws_ca_bundle", certificate.path().to_str().unwrap());
    assert_eq!(bucket_with(&address, &[named]).get("a", 1).await.unwrap(), "x");
    let (_, other) = crate::tls::tests::self_signed_server(String::new()).await;
    let error = bucket_with(&address, &[("ca_bundle", other.path().to_str().unwrap())]).get("a", 1).await.unwrap_err();
    assert!(error.to_string().contains("name its CA, or the certificate itself, in the option ca_bundle"), "{error}");
    let by_other_name = bucket_with(&address.replace("127.0.0.1", "localhost"), &[named]);
    assert!(by_other_name.get("a", 1).await.unwrap_err().to_string().contains("not valid for name"));
}

fn azure(endpoint: &str) -> Repository {
    let settings = options(&[
        ("azure_endpoint", endpoint),
        ("azure_storage_account", "me"),
        ("azure_storage_key", "aHVudGVyMg=="),
    ]);
    target::open("az://container/x", &settings).unwrap()
}

#[tokio::test]
async fn a_denied_delete_in_azure_is_reported_as_forbidden() {
    for (status, expected) in [
        ("403 This request is not authorized to perform this operation using this permission.", "not authorized"),
        ("409 This operation is not permitted as the blob is immutable due to a policy.", "immutable"),
    ] {
        let body = format!(
            "--b\r\nContent-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status}\r\nx-ms-version: 2018-11-09\r\n\r\n--b--\r\n"
        );
        let batch = answer("202 Accepted", "multipart/mixed; boundary=b", &body);
        let (address, serving, _) = scripted_store(vec![batch]).await;
        let error = azure(&address).delete("a").await.unwrap_err();
        assert!(matches!(&error, StoreError::Forbidden { why } if why.contains(expected)), "{error}");
        serving.abort();
    }
}

#[tokio::test]
async fn clock_skew_is_not_reported_as_wrong_credentials() {
    let detail = "<Error><Code>AuthenticationFailed</Code><Message>Server failed to authenticate the request.</Message>\
        <AuthenticationErrorDetail>Request date header too old: 'Fri, 18 Dec 2026 10:00:00 GMT'</AuthenticationErrorDetail></Error>";
    let (address, serving) = store("403 Server failed to authenticate the request", detail).await;
    let error = azure(&address).top().await.unwrap_err();
    assert!(matches!(&error, StoreError::Clock { why } if why.contains("too old: 'Fri")), "{error}");
    serving.abort();

    let grant = r#"{"error": "invalid_grant", "error_description": "Invalid JWT: Token must be a short-lived token (60 minutes) and in a reasonable timeframe. Check your iat and exp values in the JWT claim."}"#;
    let (address, serving) = store("400 Bad Request", grant).await;
    let settings = options(&[("google_base_url", &address), ("google_bearer_token", "hunter2")]);
    let error = target::open("gs://bucket/x", &settings).unwrap().top().await.unwrap_err();
    assert!(matches!(&error, StoreError::Clock { .. }), "{error}");
    serving.abort();
}

#[tokio::test]
async fn azure_and_google_errors_are_classified_like_those_of_s3() {
    let (address, serving) = store(
        "403 Server failed to authenticate the request",
        &error_body("AuthenticationFailed", "check the signature"),
    )
    .await;
    let error = probe(&azure(&address)).await.unwrap_err();
    assert!(matches!(&error, ProbeError::Store { source: StoreError::Unauthenticated { .. }, .. }), "{error}");
    serving.abort();

    let (address, serving) = store("404 Not Found", &error_body("NoSuchBucket", "no bucket")).await;
    let settings =
        options(&[("google_base_url", &address), ("google_allow_http", "true"), ("google_bearer_token", "hunter2")]);
    let error = probe(&target::open("gs://bucket/x", &settings).unwrap()).await.unwrap_err();
    assert!(matches!(&error, ProbeError::Store { source: StoreError::NoBucket { .. }, .. }), "{error}");
    assert!(!error.to_string().contains("hunter2"), "{error}");
    serving.abort();
}

#[tokio::test]
async fn a_part_is_sent_again_after_the_stores_client_has_given_up_unless_it_is_forbidden() {
    let xml = |status, body: &str| answer(status, "application/xml", body);
    let begun = xml("200 OK", "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>");
    let busy = vec![xml("503 Service Unavailable", &error_body("SlowDown", "Later")); 6];
    let rest = vec![xml("200 OK", ""), xml("403 Forbidden", &error_body("AccessDenied", "No"))];
    let (address, serving, requests) = scripted_store([vec![begun], busy, rest].concat()).await;
    let mut upload = bucket(&address).upload("large").await.unwrap();
    upload.part("first".into()).await.unwrap();
    assert!(matches!(upload.part("second".into()).await, Err(StoreError::Forbidden { .. })));
    let sent = |part| requests.lock().iter().filter(|request| request.contains(&format!("partNumber={part}"))).count();
    assert_eq!([sent(1), sent(2)], [7, 1]);
    serving.abort();
}
