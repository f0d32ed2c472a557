//! Compiles swarm/v1/*.proto with protox (no protoc) into tonic services and prost messages.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut files: Vec<_> = std::fs::read_dir("swarm/v1")?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_, std::io::Error>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    println!("cargo::rerun-if-changed=swarm/v1");
    let descriptors = protox::compile(&files, ["."])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    tonic_prost_build::configure().bytes(".").btree_map(".").compile_fds(descriptors)?;
    use_native_async_traits(&out.join("swarm.v1.rs"))?;
    Ok(())
}

/// Makes the server traits use plain `async fn` instead of `#[async_trait]`.
///
/// That macro adds lifetime bounds to each method, and rustc cannot cache `Send` and `Sync` proofs under such bounds
/// (rust-lang/rust#87012). It then repeats the proof for the manager's whole state in every RPC handler.
fn use_native_async_traits(generated: &std::path::Path) -> std::io::Result<()> {
    let code = std::fs::read_to_string(generated)?;
    std::fs::write(generated, code.replace("#[async_trait]", "#[trait_variant::make(Send)]"))
}
