//! Pipelined appends to a member.
//!
//! By default openraft waits for each response before it sends the next append, which delays an entry by up to a round
//! trip. A member flushes one append at a time. So as many appends with entries are in flight as it handles in one
//! round trip, plus one. Further entries wait here, where they join one append.
//!
//! Appends use one connection, so requests and responses stay in order. At most [`APPENDS_MAX`] are in flight, and no
//! further one is sent above [`BYTES_MAX`]. The first error ends the stream, and openraft starts a new one from the
//! last acknowledged entry.

use std::collections::VecDeque;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint};

use super::network::{PeerClient, last_of};
use crate::clock::{self, Instant};
use crate::raft::pacing::{PAUSE_MIN, RoundSpacing};
use crate::raft::peer::messages::{Request, Response, decode_conflict_hint};
use crate::raft::peer::peers::{PeerError, parse_response, transmission_time, unexpected};
use crate::raft::rollback::lost_entries::PendingAppend;
use crate::raft::types::{LogId, Responses, TypeConfig};
use crate::transport::{Channel, Pipe};

/// The most appends in flight to one member. It is twice a leader's rounds in flight, because each commit
/// notice is an append of its own.
pub(in crate::raft) const APPENDS_MAX: usize = 128;

/// No further append is sent while this many bytes are in flight. It is more than 150 ms at a gigabit per second.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// An append in flight: its previous and last log ids, and when it was sent.
struct InFlightAppend {
    prev: Option<LogId>,
    last: Option<LogId>,
    at: Instant,
    bytes: usize,
    pending: PendingAppend,
}

/// Sends the appends from `input`, and yields their responses.
pub(in crate::raft) fn append<'s, S>(client: &'s mut PeerClient, input: S, option: &RPCOption) -> Responses<'s>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    let timeout = client.append_timeout(option);
    let sent = VecDeque::new();
    let last_response_at = clock::now();
    let pipeline =
        Pipeline { client, timeout, input, input_ended: false, pipe: None, sent, last_response_at, service_time: None };
    Box::pin(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        match pipeline.next().await {
            Ok(Some((answer, last))) => Some((Ok(answer), (!last).then_some(pipeline))),
            Ok(None) => None,
            Err(error) => Some((Err(error.into()), None)),
        }
    }))
}

struct Pipeline<'s, S> {
    client: &'s mut PeerClient,
    timeout: Duration,
    input: S,
    input_ended: bool,
    pipe: Option<Box<dyn Pipe>>,
    sent: VecDeque<InFlightAppend>,
    /// When the last response arrived.
    last_response_at: Instant,
    /// The moving average of the time that the member takes for an append with entries.
    service_time: Option<Duration>,
}

/// A response, and whether the stream ends with it.
type StreamItem = (AppendResult<TypeConfig>, bool);

impl<S> Pipeline<'_, S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    /// The next response; `None` once all appends were sent and answered.
    async fn next(&mut self) -> Result<Option<StreamItem>, PeerError> {
        loop {
            if self.input_ended && self.sent.is_empty() {
                return Ok(None);
            }
            let may_send = self.has_capacity() && !self.input_ended;
            let due = self.due();
            let since = self.sent.front().map(|front| front.at.max(self.last_response_at));
            tokio::select! {
                biased;
                answer = answer(self.client, &mut self.pipe, since.zip(due)) => return self.handle_response(&answer?),
                request = self.input.next(), if may_send => match request {
                    None => self.input_ended = true,
                    Some(request) => self.send(request).await?,
                },
            }
        }
    }

    fn has_capacity(&self) -> bool {
        let window = self.client.rtt().map_or(APPENDS_MAX, |latency| {
            RoundSpacing { latency, pause_min: self.service_time.unwrap_or(PAUSE_MIN), rounds_max: APPENDS_MAX }.depth()
        });
        let with_entries = self.sent.iter().filter(|sent| sent.last != sent.prev).count();
        with_entries < window && self.sent.len() < APPENDS_MAX && self.bytes_in_flight() < BYTES_MAX
    }

    fn measure_service(&mut self, sent_at: Instant) {
        let sample = (sent_at + self.client.rtt().unwrap_or_default()).max(self.last_response_at).elapsed();
        // A lost packet says nothing about the member, so one sample has a limited effect.
        let average = self.service_time.map_or(sample, |old| (old * 3 + sample.min(old * 2 + PAUSE_MIN)) / 4);
        self.service_time = Some(average);
    }

    fn bytes_in_flight(&self) -> usize {
        self.sent.iter().map(|sent| sent.bytes).sum()
    }

    /// The deadline of the next response. The member handles appends sequentially, so each timeout starts no earlier
    /// than the previous response.
    fn due(&self) -> Option<Instant> {
        let front = self.sent.front()?;
        Some(front.at.max(self.last_response_at) + self.timeout + transmission_time(front.bytes))
    }

    async fn send(&mut self, request: AppendEntriesRequest<TypeConfig>) -> Result<(), PeerError> {
        self.client.may_append()?;
        let at = clock::now();
        let prev = request.prev_log_id;
        let last = last_of(&request);
        let pending = self.client.network.acknowledged.begin_append(self.client.target(), request.vote, prev, last);
        let request = Request::Append(request);
        let mut pipe = match self.pipe.take() {
            Some(pipe) => pipe,
            None => self.client.unless_stranded(at, self.client.pipe(Channel::Append, at + self.timeout)).await?,
        };
        let request = self.client.encode(&request).await?;
        let bytes = request.len();
        // The earlier appends may have to be transmitted first.
        let deadline = at + self.timeout + transmission_time(self.bytes_in_flight() + bytes);
        self.client.unless_stranded(at, async { Ok(pipe.send(request, deadline).await?) }).await?;
        self.pipe = Some(pipe);
        if self.due().is_some_and(|due| due <= clock::now()) {
            // No response was read during the send, and a member that accepts data is alive. So restart the timeout.
            self.last_response_at = clock::now();
        }
        self.sent.push_back(InFlightAppend { prev, last, at, bytes, pending });
        Ok(())
    }

    /// Converts the response to the oldest append into openraft's result.
    fn handle_response(&mut self, answer: &[u8]) -> Result<Option<StreamItem>, PeerError> {
        let response = match parse_response(answer).inspect_err(|error| self.client.note_rejection(error))? {
            Response::Append(response) => response,
            other => return Err(unexpected(&other)),
        };
        let Some(InFlightAppend { prev, last, at, pending, .. }) = self.sent.pop_front() else { return Ok(None) };
        if last != prev {
            self.measure_service(at);
        }
        self.last_response_at = clock::now();
        self.client.responded(at.elapsed());
        self.client.network.acknowledged.record_response(&pending, &response);
        if self.sent.is_empty() {
            // Returns the connection to the pool, which discards it if it stays idle for too long.
            self.pipe = None;
        }
        let mut result = response.result(prev, last).ok_or_else(|| unexpected(&Response::Append(response)))?;
        if let Err(AppendError::Conflict { hint, .. }) = &mut result {
            *hint = decode_conflict_hint(answer).map(ConflictHint::new);
        }
        // After a partial success, openraft resends the rest in a new stream.
        let ends = result != Ok(last);
        Ok(Some((result, ends)))
    }
}

/// The next response, given since when it is awaited and its deadline. Never returns if none is due.
async fn answer(
    client: &PeerClient,
    pipe: &mut Option<Box<dyn Pipe>>,
    wait: Option<(Instant, Instant)>,
) -> Result<bytes::Bytes, PeerError> {
    match (pipe, wait) {
        (Some(pipe), Some((since, deadline))) => {
            client.unless_stranded(since, async { Ok(pipe.answer(deadline).await?) }).await
        }
        _ => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use bytes::Bytes;
    use openraft::RaftNetworkFactory;
    use openraft::error::RPCError;
    use parking_lot::Mutex;

    use super::*;
    use crate::raft::peer::address_book::{AddressBook, MemberLocation};
    use crate::raft::peer::compression::{MessageCompressor, MessageDecompressor};
    use crate::raft::peer::messages::{Form, decode_request, encode_response, form};
    use crate::raft::peer::peers::Peers;
    use crate::raft::peer::wire::AppendResponse;
    use crate::raft::replication::network::NetworkFactory;
    use crate::raft::replication::snapshot_transfer::{LogHolds, OutgoingTransfers, TransferMetrics};
    use crate::raft::types::{Entry, LeaderId, Payload, Vote};
    use crate::replica::clocks::Clocks;
    use crate::state::Batch;
    use crate::transport::{BoxFuture, CallError, Transport};
    use crate::types::{ClusterId, Member, NodeId, Term};

    const CLUSTER: ClusterId = ClusterId::new(7);
    const ME: NodeId = NodeId::new(1);
    const OTHER: NodeId = NodeId::new(2);
    const TIMEOUT: Duration = Duration::from_secs(2);

    /// A fake member. Receives each append after a given delay, responds at once, and records each request with its
    /// timeout.
    #[derive(Clone, Default)]
    struct FakeMember {
        delays: Arc<Mutex<VecDeque<Duration>>>,
        received: Arc<Mutex<Vec<(Bytes, Duration)>>>,
        /// The number of unanswered appends, and its peak.
        in_flight: Arc<Mutex<(usize, usize)>>,
    }

    impl Transport for FakeMember {
        fn call<'a>(&'a self, _: &'a str, _: Channel, _: Bytes, _: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
            panic!("appends go through the pipe");
        }

        fn has_pipes(&self) -> bool {
            true
        }

        fn pipe<'a>(&'a self, _: &'a str, _: Channel, _: Instant) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
            Box::pin(std::future::ready(Ok(Box::new(self.clone()) as Box<dyn Pipe>)))
        }
    }

    impl Pipe for FakeMember {
        fn send<'a>(&'a mut self, request: Bytes, deadline: Instant) -> BoxFuture<'a, Result<(), CallError>> {
            Box::pin(async move {
                self.received.lock().push((request, deadline - clock::now()));
                let delay = self.delays.lock().pop_front().unwrap_or_default();
                tokio::time::sleep(delay).await;
                assert!(clock::now() <= deadline, "the send deadline is too short");
                let mut in_flight = self.in_flight.lock();
                in_flight.0 += 1;
                in_flight.1 = in_flight.1.max(in_flight.0);
                Ok(())
            })
        }

        fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
            Box::pin(async move {
                // A small latency, so that appends that are ready are sent first.
                let arrives = tokio::time::timeout_at(deadline, tokio::time::sleep(Duration::from_millis(1))).await;
                let late = CallError::NoAnswer { peer: "n2".into(), reason: "the deadline passed".into() };
                arrives.map_err(|_| late)?;
                self.in_flight.lock().0 -= 1;
                Ok(encode_response(&Response::Append(AppendResponse::Success)).unwrap())
            })
        }
    }

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: Term::new(3), node_id: ME }, index }
    }

    /// One append per size in `bytes`, each with one compressible entry.
    fn appends(bytes: &[usize]) -> Vec<AppendEntriesRequest<TypeConfig>> {
        let append = |(index, bytes): (u64, &usize)| AppendEntriesRequest {
            vote: Vote::new_committed(Term::new(3), ME),
            prev_log_id: Some(log_id(index)),
            entries: vec![Entry {
                log_id: log_id(index + 1),
                payload: Payload::Normal(Batch::from(Bytes::from(vec![7; *bytes]))),
            }],
            leader_commit: None,
        };
        (10..).zip(bytes).map(append).collect()
    }

    /// Sends the appends to the fake member, which is in another zone if `far`. Returns the acknowledged log id of
    /// each.
    async fn send(
        member: &FakeMember,
        far: bool,
        requests: Vec<AppendEntriesRequest<TypeConfig>>,
    ) -> Vec<Option<LogId>> {
        let book = AddressBook::default();
        let transport = Arc::new(member.clone());
        let location = |zone: &str| MemberLocation { name: "n2".into(), peer_addr: "n2:1".into(), zone: zone.into() };
        book.set(BTreeMap::from([(ME, location("dc1")), (OTHER, location(if far { "dc2" } else { "dc1" }))]));
        let compressor = MessageCompressor::default();
        let clocks = Clocks::default();
        let peers = Peers {
            transport,
            cluster: CLUSTER,
            me: ME,
            book,
            zone: "".into(),
            compressor,
            clocks,
            notices: Default::default(),
            contacts: Default::default(),
            witness: Default::default(),
        };
        let outgoing =
            Arc::new(OutgoingTransfers::new(1, LogHolds::default(), TransferMetrics::default(), Default::default()));
        let mut network = NetworkFactory {
            peers,
            outgoing,
            refusals: Default::default(),
            acknowledged: Default::default(),
            findings: Default::default(),
            votes: Default::default(),
            lease: Default::default(),
            voter_logs: Default::default(),
            log: Default::default(),
        };
        let mut client = network.new_client(OTHER, &Member::default()).await;
        let answers = append(&mut client, stream::iter(requests), &RPCOption::new(Duration::from_millis(100)));
        let taken = |answer: Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>| answer.unwrap().unwrap();
        answers.map(taken).collect().await
    }

    #[tokio::test]
    async fn appends_to_another_zone_are_compressed_and_answered_in_order() {
        let member = FakeMember::default();
        let requests = appends(&[300_000, 100, 30_000]);
        let matched = send(&member, true, requests.clone()).await;
        assert_eq!(matched, [Some(log_id(11)), Some(log_id(12)), Some(log_id(13))]);
        let forms = [Form::Zstd, Form::Plain, Form::Zstd];
        let received = member.received.lock().clone();
        assert_eq!(received.len(), requests.len());
        for (((message, _), sent), expected) in received.into_iter().zip(requests).zip(forms) {
            assert_eq!(form(&message), Some(expected), "{} bytes", message.len());
            let unpacked = MessageDecompressor::default().decompress(message).await.unwrap().message;
            let (_, received) = decode_request(&unpacked, CLUSTER, OTHER).unwrap();
            assert_eq!(format!("{received:?}"), format!("{:?}", Request::Append(sent)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_of_an_append_includes_its_transmission_time() {
        let member = FakeMember::default();
        let large = 16 * 1024 * 1024;
        send(&member, false, appends(&[100, large])).await;
        let timeouts: Vec<Duration> = member.received.lock().iter().map(|(_, timeout)| *timeout).collect();
        assert!(timeouts[0] >= TIMEOUT && timeouts[0] < TIMEOUT * 2, "{timeouts:?}");
        assert!(
            timeouts[1] >= TIMEOUT + transmission_time(large) && timeouts[1] < Duration::from_secs(60),
            "{timeouts:?}"
        );
    }

    /// While a slow append is being sent, the responses to earlier ones are not read.
    #[tokio::test(start_paused = true)]
    async fn responses_that_arrive_during_a_slow_send_do_not_time_out() {
        let member = FakeMember::default();
        member.delays.lock().extend([Duration::ZERO, Duration::from_secs(5)]);
        let matched = send(&member, false, appends(&[100, 4 * 1024 * 1024, 100])).await;
        assert_eq!(matched.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn appends_in_flight_are_bounded_in_number_and_in_bytes() {
        let large = 3 * 1024 * 1024;
        for (bytes, appended, at_most) in [(100, APPENDS_MAX * 2, APPENDS_MAX), (large, 20, BYTES_MAX / large + 1)] {
            let member = FakeMember::default();
            let matched = send(&member, false, appends(&vec![bytes; appended])).await;
            assert_eq!((matched.len(), member.in_flight.lock().1), (appended, at_most), "{bytes} bytes each");
        }
    }
}
