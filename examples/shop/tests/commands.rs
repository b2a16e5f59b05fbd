//! The commands that the shop gets from `quorate-service`, under all conditions. `proof/quorate-command-table` has the table.
#![cfg(target_os = "linux")]

use quorate_command_table::{Kind, Program};

const SHOP: Program = Program {
    path: env!("CARGO_BIN_EXE_shop"),
    kind: Kind::Tables,
    variables: &[],
    write: "POST /v1/command",
    body: r#"{"AddProduct": {"sku": "tea", "available": 10}}"#,
};

const FLEET: Program = Program {
    kind: Kind::Fleet,
    variables: &[("SHOP_FLEET", "1")],
    write: "POST /v1/groups/1/command",
    ..SHOP
};

#[test]
fn each_command_of_one_shop_behaves_under_each_condition() {
    SHOP.check_table();
}

#[test]
fn each_command_of_a_fleet_behaves_under_each_condition() {
    FLEET.check_table();
}

#[test]
fn each_argument_refuses_what_is_no_path() {
    SHOP.check_paths();
    FLEET.check_paths();
}
