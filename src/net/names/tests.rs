//! Tests of lookups that are slow, fail or change, and of names with several addresses.

use super::*;

const HOST: &str = "n1.test";

/// The response of a name server, and its delay.
type Response = (Result<Vec<SocketAddr>, LookupError>, Duration);

fn address(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 0))
}

fn found(lasts: &[u8], seconds: u64) -> Response {
    (Ok(lasts.iter().copied().map(address).collect()), Duration::from_secs(seconds))
}

fn names(response: Response) -> (Names, Arc<Mutex<Response>>) {
    let response = Arc::new(Mutex::new(response));
    let current = Arc::clone(&response);
    let names = Names::new(move |_, callback| {
        let (result, delay) = current.lock().clone();
        tokio::spawn(async move {
            sleep(delay).await;
            callback(result);
        });
    });
    (names, response)
}

/// The address that wins if all but the `live` ones drop packets, and the milliseconds that this takes.
async fn winner(names: &Names, live: &[u8]) -> (SocketAddr, u128) {
    let began = clock::now();
    let connect = async |to: SocketAddr| {
        if !live.iter().any(|last| address(*last) == to) {
            std::future::pending::<()>().await;
        }
        Ok(())
    };
    (names.connect_to_peer(HOST, 0, connect).await.unwrap().1, began.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn a_slow_lookup_outlives_its_caller_and_serves_the_next() {
    let (names, _) = names(found(&[1], 5));
    let began = clock::now();
    let attempt = || tokio::time::timeout(Duration::from_secs(3), names.resolve(HOST, Server::Unverified));
    attempt().await.unwrap_err();
    assert_eq!(attempt().await.unwrap().unwrap(), [address(1)]);
    assert_eq!(began.elapsed(), Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn the_last_addresses_serve_during_a_slow_lookup_whose_result_then_replaces_them() {
    let (names, response) = names(found(&[1], 0));
    names.prepare(HOST, Server::Verified).await.unwrap();
    *response.lock() = found(&[2], 5);
    assert_eq!([winner(&names, &[1, 2]).await, winner(&names, &[1, 2]).await], [(address(1), 250), (address(1), 0)]);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(winner(&names, &[1, 2]).await.0, address(2));
}

#[tokio::test(start_paused = true)]
async fn a_deleted_name_keeps_its_addresses_only_for_a_caller_that_verifies_the_server() {
    let (names, response) = names(found(&[1], 0));
    names.prepare(HOST, Server::Verified).await.unwrap();
    let failed = LookupError::Failed("silent".into());
    let deleted = LookupError::NotFound("gone".into());
    for (error, serves_unverified) in [(failed.clone(), true), (deleted, false), (failed, false)] {
        *response.lock() = (Err(error), Duration::ZERO);
        assert_eq!(names.resolve(HOST, Server::Unverified).await.is_ok(), serves_unverified);
        assert_eq!(names.resolve(HOST, Server::Verified).await.unwrap(), [address(1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_are_raced_and_the_winner_goes_first_until_it_is_demoted() {
    let (names, _) = names(found(&[1, 2, 3], 0));
    assert_eq!([winner(&names, &[3]).await, winner(&names, &[1, 3]).await], [(address(3), 200), (address(3), 0)]);
    names.demote(HOST, address(3).ip());
    assert_eq!(winner(&names, &[1, 3]).await, (address(1), 0));
}

#[test]
fn the_two_families_take_turns() {
    let six = |last: u16| SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, last], 0));
    assert_eq!(alternate_families(vec![six(1), six(2), address(1)]), [six(1), address(1), six(2)]);
}

#[tokio::test]
async fn the_system_resolves_localhost() {
    let addresses = Names::system().resolve("localhost", Server::Unverified).await.unwrap();
    assert!(addresses.iter().all(|address| address.ip().is_loopback()), "{addresses:?}");
}
