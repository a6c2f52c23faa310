//! A minimal fake HTTP server that records requests, and responds or disconnects as a test specifies.
//!
//! Each request is recorded before the reaction. Bodies need a `Content-Length`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

/// A request as it arrived.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub method: String,
    pub target: String,
    headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.as_str())
    }
}

/// What the server does about a request.
#[derive(Debug, Clone)]
pub(crate) enum Reaction {
    /// Sends a complete response.
    Answer { status: u16, headers: Vec<(String, String)>, body: Vec<u8> },
    /// Sends a complete response, then closes the connection without notice.
    Last { status: u16, headers: Vec<(String, String)>, body: Vec<u8> },
    /// Sends the full `Content-Length` but only half of the body, then closes the connection.
    Half { status: u16, headers: Vec<(String, String)>, body: Vec<u8> },
    /// Sends the start of a successful response, and keeps the connection.
    Unfinished(Vec<u8>),
    /// Hangs up without an answer.
    HangUp,
    /// Sends no response and keeps the connection open.
    Silence,
}

/// An answer of success with a JSON body at revision 7.
pub(crate) fn json(status: u16, body: &str) -> Reaction {
    let headers = vec![("quorate-revision".to_owned(), "7".to_owned())];
    Reaction::Answer { status, headers, body: body.into() }
}

/// An error response with a JSON problem document as its body.
pub(crate) fn problem(status: u16, code: &str, retryable: bool, outcome: &str) -> Reaction {
    let body = format!(
        r#"{{"type":"urn:quorate:problem:{code}","title":"t","status":{status},"detail":"because of {code}",
            "code":"{code}","retryable":{retryable},"outcome":"{outcome}","request_id":"r1"}}"#
    );
    json(status, &body)
}

/// The server; stops taking connections when the process ends.
pub(crate) struct Server {
    pub url: String,
    requests: Arc<Mutex<Vec<Request>>>,
    hung_up: Arc<Notify>,
}

impl Server {
    /// `react` gets the number of earlier requests, and the request.
    pub(crate) fn start(react: impl Fn(usize, &Request) -> Reaction + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("a bound address"));
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (react, log, hung_up) = (Arc::new(react), requests.clone(), Arc::new(Notify::new()));
        let notify = hung_up.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (react, log, notify) = (react.clone(), log.clone(), notify.clone());
                // Ignore connection errors here: the client under test reports them.
                std::thread::spawn(move || stream.and_then(|stream| serve(stream, &*react, &log, &notify)));
            }
        });
        Self { url, requests, hung_up }
    }

    /// Uses the reactions in order, and then repeats the last one.
    pub(crate) fn script(reactions: impl IntoIterator<Item = Reaction>) -> Self {
        let reactions: Vec<_> = reactions.into_iter().collect();
        Self::start(move |count, _| reactions[count.min(reactions.len() - 1)].clone())
    }

    /// Waits until the server has closed a connection after a [`Reaction::Last`].
    pub(crate) async fn hung_up(&self) {
        self.hung_up.notified().await;
    }

    /// The requests received so far.
    pub(crate) fn requests(&self) -> Vec<Request> {
        self.requests.lock().expect("no handler panics").clone()
    }
}

/// An address that refuses connections. Its port is reserved, so that other tests can't bind it.
pub(crate) fn nobody() -> String {
    format!("http://127.0.0.1:{}", crate::ports::reserve(1))
}

fn serve(
    stream: TcpStream,
    react: &(impl Fn(usize, &Request) -> Reaction + ?Sized),
    log: &Mutex<Vec<Request>>,
    hung_up: &Notify,
) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut stream = stream;
    while let Some(request) = read(&mut reader)? {
        let count = {
            let mut log = log.lock().expect("no handler panics");
            log.push(request.clone());
            log.len() - 1
        };
        match react(count, &request) {
            Reaction::Answer { status, headers, body } => {
                stream.write_all(&head(status, &headers, body.len()))?;
                if request.method != "HEAD" {
                    stream.write_all(&body)?;
                }
            }
            Reaction::Last { status, headers, body } => {
                stream.write_all(&head(status, &headers, body.len()))?;
                stream.write_all(&body)?;
                stream.shutdown(Shutdown::Both)?;
                hung_up.notify_one();
                return Ok(());
            }
            Reaction::Half { status, headers, body } => {
                stream.write_all(&head(status, &headers, body.len()))?;
                stream.write_all(&body[..body.len() / 2])?;
                return stream.shutdown(Shutdown::Both);
            }
            Reaction::Unfinished(body) => {
                stream.write_all(&head(200, &[], body.len() + 1))?;
                stream.write_all(&body)?;
            }
            Reaction::HangUp => return stream.shutdown(Shutdown::Both),
            Reaction::Silence => {
                // Block until the client disconnects.
                let _ = reader.read(&mut [0])?;
                return Ok(());
            }
        }
    }
    Ok(())
}

fn head(status: u16, headers: &[(String, String)], length: usize) -> Vec<u8> {
    let mut head = format!("HTTP/1.1 {status} Status\r\ncontent-length: {length}\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    (head + "\r\n").into_bytes()
}

fn read(reader: &mut impl BufRead) -> std::io::Result<Option<Request>> {
    let mut line = String::new();
    if reader.read_line(&mut line)? == 0 {
        return Ok(None);
    }
    let mut words = line.split(' ');
    let (method, target) = (words.next().unwrap_or_default().to_owned(), words.next().unwrap_or_default().to_owned());
    let mut headers = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(':') else { break };
        headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    let length = headers.iter().find(|(name, _)| name == "content-length").and_then(|(_, value)| value.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok(Some(Request { method, target, headers, body }))
}
