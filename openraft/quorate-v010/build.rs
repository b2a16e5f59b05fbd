//! Selects the interface of openraft 0.10.2. A feature could not: one crate that turned it on would break all others in the build.

fn main() {
    println!("cargo::rustc-cfg=v010");
    println!(r#"cargo::rustc-check-cfg=cfg(feature, values("compat-07"))"#);
    println!("cargo::rerun-if-changed=Cargo.toml");
}
