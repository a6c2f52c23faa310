//! The YAML syntax check that the console's editor calls.

use serde_json::Value;

use crate::http::Http;
use crate::support;

const PATH: &str = "/v1/syntax/yaml";

async fn error_in(http: &Http, text: &str) -> Value {
    let response = http.send("POST", PATH, &[], text.to_owned()).await;
    assert_eq!(response.status(), 200);
    response.json::<Value>().await.unwrap().get("error").unwrap().clone()
}

#[apply(current_thread_test!)]
async fn valid_yaml_passes_and_an_error_names_its_line() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    for text in ["", "\u{feff}# c\r\na: !Ref a\r\n", "a: 1\n---\na: 2\n", "a: &x {a: a}\nb: *x\nc: [a, a, a]\n"] {
        assert_eq!(error_in(&http, text).await, Value::Null, "{text}");
    }
    for (text, line, cause) in [
        ("a: 1\n b: 2\n", 2, "not allowed"),
        ("a: 1\nb: *x\n", 2, "unknown anchor"),
        ("a: [1]\nb: {c: 1}\n'a': 2\n", 3, "\"a\" appears twice"),
        ("a: 1\na: 2\nb: 'c", 3, "quoted scalar"),
        ("# c\n\ta: 1\n", 2, "tab"),
        ("a: 1\n\0[", 2, "U+0000"),
    ] {
        let error = error_in(&http, text).await;
        assert!(error["line"] == line && error["message"].as_str().unwrap().contains(cause), "{text}: {error}");
    }
}

#[apply(current_thread_test!)]
async fn the_yaml_check_limits_size_depth_and_expansion() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let tags = format!("%TAG ! {}\n---\n{}", "x".repeat(20_000), "- !a b\n".repeat(1_000));
    for (text, cause) in [("- ".repeat(9_000), "deeper"), ("[".repeat(9_000), "limit"), (tags, "tags expand")] {
        let error = error_in(&http, &text).await;
        assert!(error["message"].as_str().unwrap().contains(cause), "{error}");
    }
    assert_eq!(http.send("POST", PATH, &[], ":,".repeat(40_000)).await.status(), 400);
    assert_eq!(http.send("POST", PATH, &[], vec![0xff_u8]).await.status(), 400);
    assert_eq!(http.send("POST", PATH, &[], "a".repeat(512 * 1024 + 1)).await.status(), 413);
}
