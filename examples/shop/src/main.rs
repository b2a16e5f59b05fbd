//! Serves one shop in one group. With the environment variable `SHOP_FLEET`, serves a fleet with a shop in each group.

use std::process::ExitCode;

use quorate_node::fleet::Limits;
use quorate_service::Service;
use quorate_tables::Tables;
use shop::{Shop, answer};

fn main() -> ExitCode {
    if std::env::var_os("SHOP_FLEET").is_some() {
        Service::in_groups_on_disk("shop", Limits::default(), Tables::<Shop>::open)
            .query_view(|view, query| Ok(answer(view, query)?))
            .feed(|tables| tables.feed())
            .main()
    } else {
        Service::on_disk("shop", Tables::<Shop>::open)
            .query_view(|view, query| Ok(answer(view, query)?))
            .feed(|tables| tables.feed())
            .main()
    }
}
