//! Classifies the errors of store clients by what the operator must do.

use std::time::Duration;

use crate::types::redact_urls;

/// Why a request to the store failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// There is no such object.
    #[error("{name} is missing")]
    Missing {
        /// The object's name.
        name: String,
    },
    /// There is another object of that name.
    #[error("{name} exists already")]
    Exists {
        /// The object's name.
        name: String,
    },
    /// The credentials are refused.
    #[error("the store does not accept the credentials ({why}); are they set, and not expired?")]
    Unauthenticated {
        /// The store's error.
        why: String,
    },
    /// The credentials lack a permission.
    #[error("the credentials don't allow it ({why}); writing needs put, get and list, pruning also delete")]
    Forbidden {
        /// The store's error.
        why: String,
    },
    /// There is no such bucket.
    #[error(
        "the bucket (or container) does not exist ({why}); create it first, or check the URL; if the option \
         aws_virtual_hosted_style_request is set, add the bucket to the endpoint's host name, or remove the option"
    )]
    NoBucket {
        /// The store's error.
        why: String,
    },
    /// The bucket is in another region.
    #[error("the bucket is in another region ({why}); set the option aws_region, or AWS_REGION")]
    Region {
        /// The store's error.
        why: String,
    },
    /// The clocks of this machine and of the store differ by too much.
    #[error(
        "the clock of this machine differs too much from that of the store ({why}); synchronize it, for example with NTP"
    )]
    Clock {
        /// The store's error.
        why: String,
    },
    /// The store is full.
    #[error("the store is full ({why}); free up space, or shorten the retention ([backup.keep])")]
    NoRoom {
        /// The store's error.
        why: String,
    },
    /// An object exceeds the size limit for its kind.
    #[error("{name} has {bytes} bytes, more than the limit of {bytes_max} for this kind of object")]
    TooLarge {
        /// The object's name.
        name: String,
        /// Its length.
        bytes: u64,
        /// The size limit.
        bytes_max: u64,
    },
    /// Objects are in a storage class that can't be read, such as S3's Glacier.
    #[error(
        "objects in the storage class {class} can't be read; thaw {objects} (on S3: 'aws s3api restore-object'), wait \
         until that has ended, and try again"
    )]
    Cold {
        /// The storage class.
        class: String,
        /// The names of the objects.
        objects: String,
    },
    /// Everything else: the network, the disk, the store.
    #[error("{why}")]
    Failed {
        /// A description of the failure.
        why: String,
    },
}

impl StoreError {
    /// Whether trying again later may help.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Failed { .. } | Self::NoRoom { .. })
    }

    /// Like [`Self::of`], for a create-only write.
    pub(super) fn of_create(name: &str, error: &object_store::Error) -> Self {
        let message = describe(error);
        let is_unsupported = NOT_IMPLEMENTED.iter().any(|text| message.contains(text));
        match Self::of(name, error) {
            Self::Missing { .. } if message.contains(NOT_FOUND) => Self::Failed {
                why: format!("the store did not find the bucket for {name}; check that the bucket exists"),
            },
            // R2 locks only objects that exist.
            Self::Forbidden { .. } if message.contains("ObjectLockedByBucketPolicy") => {
                Self::Exists { name: name.to_owned() }
            }
            Self::Failed { why } if is_unsupported && message.to_ascii_lowercase().contains("-checksum-") => {
                let advice = "remove the option aws_checksum_algorithm";
                Self::Failed { why: format!("the store does not support this checksum ({why}); {advice}") }
            }
            Self::Failed { why } if is_unsupported && ENCRYPTION.iter().any(|text| message.contains(text)) => {
                let advice = "set up its KMS, or remove the options aws_sse_kms_key_id and aws_server_side_encryption";
                Self::Failed { why: format!("the store can't encrypt objects ({why}); {advice}") }
            }
            Self::Failed { why } if is_unsupported => Self::Failed {
                why: format!(
                    "the store does not seem to support conditional writes (If-None-Match on PutObject), which \
                     Quorate needs ({why}); upgrade it, or use Amazon S3, Cloudflare R2, MinIO, Ceph, SeaweedFS 4.18, \
                     Azure Blob Storage, Google Cloud Storage or a directory"
                ),
            },
            error => error,
        }
    }

    /// Like [`Self::of`], for a listing. An empty folder is no error, so this is never [`Self::Missing`].
    pub(super) fn of_listing(name: &str, error: &object_store::Error) -> Self {
        match Self::of(name, error) {
            Self::Missing { .. } => Self::Failed {
                why: format!(
                    "the store did not find the bucket to list ({}); check that the bucket exists, and remove the \
                     bucket from the endpoint if it is there",
                    shortened(&redact_urls(&describe(error)))
                ),
            },
            error => error,
        }
    }

    pub(super) fn silent(after: Duration) -> Self {
        Self::Failed { why: format!("the store has not answered for {} s", after.as_secs()) }
    }

    pub(super) fn of(name: &str, error: &object_store::Error) -> Self {
        use object_store::Error;
        let message = describe(error);
        // A request URL may hold a signature, such as a SAS token of Azure.
        let why = shortened(&redact_urls(&message));
        let mentions = |codes: &[&str]| codes.iter().any(|code| message.contains(code));
        match error {
            _ if mentions(&["BlobArchived"]) => Self::Cold { class: "Archive".to_owned(), objects: name.to_owned() },
            _ if mentions(&["InvalidObjectState"]) => {
                let class = element(&message, "AccessTier").or_else(|| element(&message, "StorageClass"));
                Self::Cold { class: shortened(class.unwrap_or("GLACIER or DEEP_ARCHIVE")), objects: name.to_owned() }
            }
            _ if mentions(&NO_BUCKET) => Self::NoBucket { why },
            _ if mentions(&OTHER_REGION) => Self::Region { why },
            _ if mentions(&CLOCK_DIFFERS) => Self::Clock { why },
            _ if mentions(&BAD_CREDENTIALS) => Self::Unauthenticated { why },
            _ if mentions(&NO_ROOM) => Self::NoRoom { why },
            _ if is_conflict(&message) => Self::Failed { why },
            _ if mentions(&RATE_LIMITED) => Self::Failed {
                why: format!("the store limits the rate of requests ({why}); try again later, or raise its limit"),
            },
            _ if mentions(&PATH_STYLE_REFUSED) => Self::Failed {
                why: format!(
                    "the store needs the bucket in the host name ({why}); set the endpoint to https://BUCKET.HOST, and \
                     the option aws_virtual_hosted_style_request to true"
                ),
            },
            _ if mentions(&NO_LINKS) => Self::Failed {
                why: format!(
                    "the file system of the folder does not support hard links (exFAT and FAT do not); use one that \
                     does ({why})"
                ),
            },
            _ if mentions(&UNTRUSTED) => Self::Failed {
                why: format!(
                    "the store's certificate is not trusted ({why}); name its CA, or the certificate itself, in the \
                     option ca_bundle"
                ),
            },
            // For some requests, the client returns only a generic error with the store's text.
            _ if mentions(&FORBIDDEN) => Self::Forbidden { why },
            Error::NotFound { .. } => Self::Missing { name: name.to_owned() },
            Error::AlreadyExists { .. } | Error::Precondition { .. } => Self::Exists { name: name.to_owned() },
            Error::PermissionDenied { .. } => Self::Forbidden { why },
            Error::Unauthenticated { .. } => Self::Unauthenticated { why },
            _ => Self::Failed { why },
        }
    }
}

/// The error and its distinct causes, on one line.
pub(super) fn describe(error: &object_store::Error) -> String {
    let mut out = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(next) = cause {
        let text = next.to_string();
        if !out.contains(&text) {
            out.push_str(": ");
            out.push_str(&text);
        }
        cause = next.source();
    }
    out.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Error texts for a request with a header that the store does not know.
const NOT_IMPLEMENTED: [&str; 3] = ["NotImplemented", "501 Not Implemented", "Unsupported header"];

/// The status for a missing object. For a write or a listing, it can only mean the bucket.
const NOT_FOUND: &str = "404 Not Found";

/// The status of R2 for a second write to a name within a second.
const TOO_MANY_REQUESTS: &str = "429 Too Many Requests";

/// Error texts for a rate limit. Wasabi's comes with the status of a missing permission.
const RATE_LIMITED: [&str; 2] = [TOO_MANY_REQUESTS, "RequestRateLimitExceeded"];

/// Error texts of stores that accept only the virtual-hosted style.
const PATH_STYLE_REFUSED: [&str; 2] = ["SecondLevelDomainForbidden", "Virtual host domain is required"];

/// Error texts for a request for server-side encryption.
const ENCRYPTION: [&str; 2] = ["Server side encryption", "server-side-encryption"];

/// The texts of rustls for a certificate that no trusted CA has signed.
const UNTRUSTED: [&str; 2] = ["invalid peer certificate: UnknownIssuer", "invalid peer certificate: BadSignature"];

/// Error texts for a missing bucket. Some come with the same status as a missing object.
const NO_BUCKET: [&str; 3] = ["NoSuchBucket", "ContainerNotFound", "bucket does not exist"];

/// The error texts of S3 and R2 for a bucket in another region, including a redirect without a location.
const OTHER_REGION: [&str; 5] = [
    "AuthorizationHeaderMalformed",
    "PermanentRedirect",
    "incorrectly configured region",
    "IllegalLocationConstraint",
    "InvalidRegionName",
];

/// The error texts of S3, Azure and Google for clock skew. The latter two also contain their text for wrong
/// credentials.
const CLOCK_DIFFERS: [&str; 3] = ["RequestTimeTooSkewed", "Request date header", "in a reasonable timeframe"];

/// Error texts for unknown, wrong or expired credentials, some with the status of a missing permission. Also the
/// metadata addresses that clients fall back to if they have no other credentials.
const BAD_CREDENTIALS: [&str; 9] = [
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "InvalidToken",
    "TokenRefreshRequired",
    "AuthenticationFailed",
    "invalid_grant",
    "169.254.169.254",
    "metadata.google.internal",
];

/// Error texts for a missing permission or a locked object, including those in Azure's batch delete responses.
const FORBIDDEN: [&str; 7] = [
    "(code: 403)",
    "immutable due to a policy",
    "AccessDenied",
    "AllAccessDisabled",
    "AuthorizationFailure",
    "AuthorizationPermissionMismatch",
    "status code: 403",
];

/// Error texts for a full disk or an exceeded quota.
const NO_ROOM: [&str; 4] = ["No space left on device", "Disk quota exceeded", "QuotaExceeded", "InsufficientStorage"];

/// Whether S3 reports that two concurrent requests for one name conflicted and neither was applied. The HTTP status
/// alone does not distinguish this from an existing object.
fn is_conflict(message: &str) -> bool {
    ["ConditionalRequestConflict", "OperationAborted"].iter().any(|code| message.contains(code))
}

/// Whether a write was rejected because of other writes. The client's own retries of a 429 can end too soon.
pub(super) fn is_contended(message: &str) -> bool {
    is_conflict(message) || message.contains(TOO_MANY_REQUESTS)
}

/// S3's error text for an upload without a checksum to a bucket with a default object lock.
const CHECKSUM_MISSING: &str = "x-amz-checksum- HTTP header is required";

/// Error texts for a file system without hard links. Create-only writes need them, because a rename would overwrite.
const NO_LINKS: [&str; 3] = [
    "Unable to rename file: Operation not permitted",
    "Unable to rename file: Operation not supported",
    "Unable to rename file: Function not implemented",
];

/// Store errors are truncated to this many characters.
const WHY_CHARS_MAX: usize = 400;

/// The text of an element in a store's XML error.
fn element<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(text, _)| text)
}

/// Extracts the code and message from a store's XML error, and truncates the result.
fn shortened(message: &str) -> String {
    let tag = |name: &str| element(message, name);
    match (tag("Code"), tag("AuthenticationErrorDetail").or_else(|| tag("Message"))) {
        (Some(code), Some(message)) if message.contains(CHECKSUM_MISSING) => {
            format!("{code}: {message}; set the option checksum_algorithm to sha256")
        }
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => message.to_owned(),
    }
    .chars()
    .take(WHY_CHARS_MAX)
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> object_store::Error {
        object_store::Error::Generic { store: "S3", source: text.to_owned().into() }
    }

    #[test]
    fn a_signature_in_a_request_url_is_not_shown() {
        let error = StoreError::of("x", &error("Error performing GET https://a.example/b?sv=1&sig=hunter2 in 2s"));
        assert!(error.to_string().ends_with("GET https://a.example/b?*** in 2s"), "{error}");
    }

    #[test]
    fn store_errors_are_classified_by_what_the_operator_must_fix() {
        let of = |text: &str| StoreError::of("x", &error(text));
        assert!(matches!(of("<Code>NoSuchBucket</Code>"), StoreError::NoBucket { .. }));
        assert!(matches!(
            of("Received redirect without LOCATION, this normally indicates an incorrectly configured region"),
            StoreError::Region { .. }
        ));
        assert!(matches!(of("403: <Code>RequestTimeTooSkewed</Code>"), StoreError::Clock { .. }));
        assert!(matches!(of("400: <Code>ExpiredToken</Code>"), StoreError::Unauthenticated { .. }));
        assert!(matches!(of("PUT http://169.254.169.254/latest/api/token"), StoreError::Unauthenticated { .. }));
        let full = std::io::Error::from_raw_os_error(28);
        let full = object_store::Error::Generic { store: "LocalFileSystem", source: full.into() };
        let full = StoreError::of("x", &full);
        assert!(full.is_transient() && full.to_string().contains("free up space"), "{full}");
        let exfat = std::io::Error::from_raw_os_error(1);
        let exfat = of(&format!("Unable to rename file: {exfat}"));
        assert!(exfat.is_transient() && exfat.to_string().contains("not support hard links"), "{exfat}");
        let unavailable = of("503 Service Unavailable");
        assert!(matches!(&unavailable, StoreError::Failed { .. }) && unavailable.is_transient());
        let page =
            "500: <?xml?><Error><Code>InternalError</Code><Message>We had a problem.</Message><HostId>x</HostId>";
        assert_eq!(of(page).to_string(), "InternalError: We had a problem.");
        assert!(of(&"x".repeat(10_000)).to_string().len() <= WHY_CHARS_MAX);
        let denied = object_store::Error::PermissionDenied { path: "x".into(), source: "AccessDenied".into() };
        assert!(matches!(StoreError::of("x", &denied), StoreError::Forbidden { .. }));
    }
}
