//! A TCP proxy that adds a precise delay, for `scripts/bench`. Linux only.
//!
//! Usage: `delay-proxy LISTEN=TARGET...`, with addresses as `host:port`. Prints "started" once it listens. For each new
//! connection it prints the line `CALLER LISTEN`, and reads the one-way delay in microseconds from standard input.
//!
//! Each direction of a connection has one thread, which waits in `ppoll`: tokio's timers have a granularity of 1 ms, and
//! socket timeouts that of the kernel's tick. A close is delayed like data. The TCP handshake is not delayed.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};
use std::{ptr, thread};

use anyhow::{Context, Result, ensure};

const CHUNK_BYTES: usize = 64 << 10;
/// The limit on the data in flight in one direction of a connection.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// Waits for input or the timeout, and returns whether there is input. Without a stream it only sleeps.
fn wait_readable(stream: Option<&TcpStream>, timeout: Option<Duration>) -> io::Result<bool> {
    let mut file = libc::pollfd { fd: stream.map_or(-1, AsRawFd::as_raw_fd), events: libc::POLLIN, revents: 0 };
    let timeout = timeout.map(|left| libc::timespec { tv_sec: left.as_secs() as _, tv_nsec: left.subsec_nanos() as _ });
    // SAFETY: both pointers are valid during the call. The timeout and the signal mask may be null.
    let ready = unsafe { libc::ppoll(&mut file, 1, timeout.as_ref().map_or(ptr::null(), ptr::from_ref), ptr::null()) };
    match io::Error::last_os_error() {
        error if ready < 0 && error.kind() != ErrorKind::Interrupted => Err(error),
        _ => Ok(ready > 0),
    }
}

/// Copies until the source has ended.
fn copy_delayed(mut source: &TcpStream, mut target: &TcpStream, delay: Duration) -> io::Result<()> {
    let mut queue = VecDeque::<(Instant, Vec<u8>)>::new();
    let (mut buffer, mut queued_bytes, mut is_open) = (vec![0; CHUNK_BYTES], 0, true);
    while is_open || !queue.is_empty() {
        let timeout = queue.front().map(|(due, _)| due.saturating_duration_since(Instant::now()));
        if wait_readable((is_open && queued_bytes < QUEUED_BYTES_MAX).then_some(source), timeout)? {
            let due = Instant::now() + delay;
            // A reset counts as a close, so that the data in flight is still delivered.
            let length = source.read(&mut buffer).unwrap_or(0);
            queue.push_back((due, buffer[..length].to_vec()));
            queued_bytes += length;
            is_open = length > 0;
        }
        while let Some((_, chunk)) = queue.front().filter(|(due, _)| *due <= Instant::now()) {
            target.write_all(chunk)?;
            queued_bytes -= chunk.len();
            queue.pop_front();
        }
    }
    Ok(())
}

fn forward(source: &TcpStream, target: &TcpStream, delay: Duration) {
    let how = if copy_delayed(source, target, delay).is_ok() { Shutdown::Write } else { Shutdown::Both };
    // Fails only if the connection is gone already.
    let _ = target.shutdown(how);
}

fn request_delay(caller: &TcpStream) -> Result<Duration> {
    // The lock pairs each response with its request.
    let mut responses = io::stdin().lines();
    writeln!(io::stdout(), "{} {}", caller.peer_addr()?, caller.local_addr()?)?;
    let line = responses.next().context("standard input has ended")??;
    Ok(Duration::from_micros(line.parse().with_context(|| format!("'{line}' is not a number of microseconds"))?))
}

fn serve(caller: &TcpStream, target: &str) -> Result<()> {
    let target = TcpStream::connect(target).with_context(|| format!("cannot connect to {target}"))?;
    let delay = request_delay(caller)?;
    caller.set_nodelay(true)?;
    target.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(|| forward(&target, caller, delay));
        forward(caller, &target, delay);
    });
    Ok(())
}

fn main() -> Result<()> {
    // SAFETY: the call takes no pointers. New threads inherit the slack, whose default is 50 µs.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1 as libc::c_ulong) };
    let mut routes = Vec::new();
    for argument in std::env::args().skip(1) {
        let (listen, target) =
            argument.split_once('=').with_context(|| format!("'{argument}' is not LISTEN=TARGET"))?;
        let listener = TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
        routes.push((listener, target.to_owned()));
    }
    ensure!(!routes.is_empty(), "usage: delay-proxy LISTEN=TARGET...");
    println!("started");
    thread::scope(|scope| {
        for (listener, target) in &routes {
            scope.spawn(move || {
                for caller in listener.incoming().map_while(|result| result.map_err(|error| eprintln!("{error}")).ok())
                {
                    scope.spawn(move || serve(&caller, target).map_err(|error| eprintln!("{error:#}")));
                }
            });
        }
    });
    Ok(())
}
