//! The methods of earlier releases in `tls`. Each forwards to its replacement.

use std::io;

use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::tls::{NodeTls, Stream};

impl NodeTls {
    #[doc(hidden)]
    #[deprecated = "use `allows_plaintext`"]
    #[must_use]
    pub fn allows_clear(&self) -> bool {
        self.allows_plaintext()
    }

    #[doc(hidden)]
    #[deprecated = "use `connect_to_member`"]
    pub async fn call_member(&self, stream: TcpStream) -> io::Result<(Stream, String)> {
        self.connect_to_member(stream).await
    }

    #[doc(hidden)]
    #[deprecated = "use `is_plaintext_peer`"]
    #[must_use]
    pub fn met_no_tls(error: &io::Error) -> bool {
        Self::is_plaintext_peer(error)
    }

    #[doc(hidden)]
    #[deprecated = "use `reload_on_change`"]
    pub async fn follow_files(self, stop: CancellationToken) {
        self.reload_on_change(stop).await;
    }
}
