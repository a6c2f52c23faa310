//! Feeds to NATS, against a stand-in for a server with one stream.
//!
//! The stand-in announces and enforces `max_payload`, and its stream rejects messages above `max_msg_size`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use super::add;
use crate::coordination::syncs::until;
use crate::http::Http;
use crate::support;

fn serve(mut stream: TcpStream, limits: (usize, usize), stored: &Mutex<Vec<Value>>) -> std::io::Result<()> {
    let (max_payload, max_msg_size) = limits;
    let mut reader = BufReader::new(stream.try_clone()?);
    let info = json!({ "server_id": "stand-in", "version": "2.10.0", "headers": true, "max_payload": max_payload });
    stream.write_all(format!("INFO {info}\r\n").as_bytes())?;
    let (mut line, mut subscription) = (String::new(), String::new());
    while reader.read_line(&mut line)? > 0 {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["PING"] => stream.write_all(b"PONG\r\n")?,
            ["SUB", .., id] => id.clone_into(&mut subscription),
            ["HPUB", _, reply_to, header_bytes, bytes] => {
                let (header_bytes, bytes): (usize, usize) = (header_bytes.parse().unwrap(), bytes.parse().unwrap());
                if bytes > max_payload {
                    return stream.write_all(b"-ERR 'Maximum Payload Violation'\r\n");
                }
                let mut message = vec![0; bytes + 2];
                reader.read_exact(&mut message)?;
                let reply = if bytes > max_msg_size {
                    json!({ "error": { "code": 400, "err_code": 10054, "description": "message size exceeds maximum allowed" } })
                } else {
                    stored.lock().unwrap().push(serde_json::from_slice(&message[header_bytes..]).unwrap());
                    json!({ "stream": "changes", "seq": 1 })
                };
                let reply = reply.to_string();
                stream.write_all(format!("MSG {reply_to} {subscription} {}\r\n{reply}\r\n", reply.len()).as_bytes())?;
            }
            _ => {}
        }
        line.clear();
    }
    Ok(())
}

#[apply(concurrent_test!)]
async fn the_limits_of_the_server_and_the_stream_decide_when_a_value_becomes_a_dataref() {
    let node = support::single_node().await;
    let http = Http::new(&node.url);
    let cases = [
        ("small", (8_000, usize::MAX), 7_000),
        ("large", (1 << 20, usize::MAX), 1_000_000),
        ("stream", (1 << 20, 8_000), 7_000),
    ];
    for (name, limits, fitting) in cases {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sink = format!("nats://{}/changes", listener.local_addr().unwrap());
        let stored = Arc::new(Mutex::new(Vec::new()));
        let shared = stored.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client reconnects after an error.
                let _ = serve(stream, limits, &shared);
            }
        });
        let declared = json!({ "sink": sink, "data": [{ "from": name }], "changes_only": true });
        add(&http, &format!("/v1/syncs/{name}"), declared).await;
        http.put(name, "x".repeat(fitting)).await;
        // The value alone would fit, but not with the rest of the event.
        http.put(name, "x".repeat(limits.0.min(limits.1) - 1)).await;
        let events =
            until("both arrive", async || Some(stored.lock().unwrap().clone()).filter(|all| all.len() >= 2)).await;
        assert_eq!(events[0]["data"]["value"].as_str().map(str::len), Some(fitting), "{name}");
        assert!(events[1]["dataref"].is_string() && events[1]["data"].get("value").is_none(), "{name}");
    }
}
