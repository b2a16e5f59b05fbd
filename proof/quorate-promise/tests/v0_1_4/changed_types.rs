//! A command gets a field and the state loses one: in the codec alone, and in the upgrade of a simulated cluster.

use quorate_codec::{decode, encode};
use quorate_node::StateMachine;
use quorate_node::testing::TestCluster;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
struct OldSale {
    price: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct NewSale {
    #[serde(default)]
    discount: u64,
    price: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct OldShop {
    last_price: u64,
    total: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct NewShop {
    total: u64,
}

impl StateMachine for OldShop {
    type Command = OldSale;
    type Response = u64;

    fn apply(&mut self, _index: u64, sale: OldSale) -> u64 {
        self.last_price = sale.price;
        self.total += sale.price;
        self.total
    }
}

impl StateMachine for NewShop {
    type Command = NewSale;
    type Response = u64;
    const BY_POSITION: bool = false;
    const DROPPED_FIELDS: &'static [&'static str] = &["last_price"];

    fn apply(&mut self, _index: u64, sale: NewSale) -> u64 {
        self.total += sale.price - sale.discount;
        self.total
    }
}

#[test]
fn the_codec_names_what_an_old_type_would_lose() -> anyhow::Result<()> {
    let plain = encode(&NewSale { discount: 0, price: 100 })?;
    assert_eq!(decode::<OldSale>(&plain.bytes)?.price, 100);
    let reduced = encode(&NewSale { discount: 30, price: 100 })?;
    assert_eq!(decode::<OldSale>(&reduced.bytes).unwrap_err().lost(), ["discount"]);
    Ok(())
}

#[test]
fn a_simulated_cluster_changes_its_types() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(7, 3, OldShop::default);
    assert_eq!(cluster.propose(OldSale { price: 100 })?, 100);
    cluster.run(1, async |node| node.raise_cluster_version().await)?;
    cluster.run(1, async |node| node.snapshot().await)?;
    let mut cluster = cluster.upgrade(NewShop::default);
    assert_eq!(cluster.propose(NewSale { discount: 30, price: 100 })?, 170);
    Ok(())
}
