//! The console's files, and which web pages may call the API. `scripts/console-test` runs the page in a browser.

use std::io::Read;

use reqwest::{Client, Method, Response};

use crate::support;

async fn send(method: Method, url: String, headers: &[(&str, &str)]) -> Response {
    quorate::internals::tls::install();
    let client =
        Client::builder().no_proxy().tls_certs_only([]).redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let request =
        headers.iter().fold(client.request(method, url), |request, (name, value)| request.header(*name, *value));
    request.send().await.unwrap()
}

#[apply(current_thread_test!)]
async fn the_console_is_served_with_a_content_security_policy_compression_and_etags() {
    let node = support::single_node().await;
    let url = |path: &str| format!("{}{path}", node.url.trim_end_matches('/'));
    let moved = send(Method::GET, url("/console"), &[]).await;
    assert_eq!((moved.status().as_u16(), moved.headers()["location"].to_str().unwrap()), (307, "/console/"));

    let page = send(Method::GET, url("/console/"), &[]).await;
    let headers = page.headers().clone();
    assert_eq!(headers["content-type"], "text/html; charset=utf-8");
    let policy = headers["content-security-policy"].to_str().unwrap();
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    let html = page.text().await.unwrap();
    assert_eq!(html, include_str!("../../src/console/assets/index.html"));

    let compressed = send(Method::GET, url("/console/"), &[("accept-encoding", "gzip")]).await.bytes().await.unwrap();
    let mut decompressed = String::new();
    flate2::read::GzDecoder::new(&compressed[..]).read_to_string(&mut decompressed).unwrap();
    assert_eq!(decompressed, html);

    let etag = headers["etag"].to_str().unwrap();
    assert_eq!(send(Method::GET, url("/console/"), &[("if-none-match", etag)]).await.status(), 304);
    assert_eq!(send(Method::GET, url("/console/"), &[("if-none-match", "W/\"old\"")]).await.status(), 200);
    for (method, path) in [(Method::GET, "/console/none.js"), (Method::GET, "/consoles"), (Method::PUT, "/console/")] {
        let missing = send(method, url(path), &[]).await;
        assert_eq!(missing.status(), 404, "{path}");
        assert_eq!(missing.headers()["content-type"], "application/problem+json", "{path}");
    }
}

#[apply(current_thread_test!)]
async fn only_the_consoles_own_origin_may_write() {
    let node = support::single_node().await;
    let own = node.url.trim_end_matches('/');
    let port = own.rsplit_once(':').unwrap().1;
    let put = async |headers: &[(&str, &str)]| send(Method::PUT, format!("{own}/v1/kv/k"), headers).await;

    let rebound = format!("evil.example:{port}");
    for headers in [
        &[("origin", "http://evil.example")][..],
        &[("origin", "http://127.0.0.1:1")],
        &[("origin", "null")],
        &[("origin", own), ("origin", "http://evil.example")],
        &[("origin", &format!("http://{rebound}")), ("host", &rebound)],
    ] {
        let refused = put(headers).await;
        assert_eq!(refused.status(), 403, "{headers:?}");
        assert!(refused.text().await.unwrap().contains("--console-origin"));
    }
    assert_eq!(put(&[("origin", own)]).await.status(), 201, "nothing was written before");
    let forwarded_port = [("origin", "http://localhost:9000"), ("host", "localhost:9000")];
    assert_eq!(put(&forwarded_port).await.status(), 200);
}

#[apply(current_thread_test!)]
async fn console_requests_get_no_auth_challenge_that_opens_the_browsers_password_dialog() {
    let (node, ..) = crate::coordination::users::node_with_auth().await;
    let url = format!("{}/v1/auth/users", node.url.trim_end_matches('/'));
    let challenge = async |headers: &[(&str, &str)]| {
        send(Method::GET, url.clone(), headers).await.headers()["www-authenticate"].to_str().unwrap().to_owned()
    };
    assert!(challenge(&[]).await.contains("Basic"));
    assert_eq!(challenge(&[("x-requested-with", "quorate-console")]).await, "Bearer realm=\"quorate\"");
}
