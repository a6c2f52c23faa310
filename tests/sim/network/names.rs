//! A name server for the TCP model. Each process resolves through the product's own [`Names`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::internals::transport::{LookupCallback, LookupError, Names};

use super::connections::Conditions;
use super::{MachineIndex, place_of};

#[derive(Debug, Clone, Default)]
pub(crate) struct NameServer {
    /// The steps that a lookup takes.
    pub(crate) delay: u64,
    /// Whether lookups fail after that time.
    pub(crate) is_down: bool,
    /// The machines to which a machine's name leads, if not only to itself.
    pub(crate) records: BTreeMap<MachineIndex, Vec<MachineIndex>>,
}

pub(super) fn ip_of(place: MachineIndex) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(place).unwrap()).into()
}

pub(super) fn place_at(address: SocketAddr) -> MachineIndex {
    (0..=255).find(|place| ip_of(*place) == address.ip()).unwrap()
}

pub(super) fn resolver(conditions: Arc<Mutex<Conditions>>) -> Names {
    Names::new(move |host: &str, callback: LookupCallback| {
        let server = conditions.lock().name_server.clone().expect("names are modelled");
        let named = place_of(&format!("{host}:1")).expect("a machine's name");
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(server.delay)).await;
            let places = server.records.get(&named).cloned().unwrap_or_else(|| vec![named]);
            let addresses = places.into_iter().map(|place| SocketAddr::new(ip_of(place), 0)).collect();
            callback(if server.is_down { Err(LookupError::Failed("no response".into())) } else { Ok(addresses) });
        });
    })
}
