//! Compresses the files of the console and writes the constant `FILES` of
//! `src/endpoints/console.rs`.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let mut source = "static FILES: &[Asset] = &[\n".to_owned();
    for folder in ["", "lib/"] {
        let from = PathBuf::from("console").join(folder);
        println!("cargo::rerun-if-changed={}", from.display());
        let mut names: Vec<_> = std::fs::read_dir(&from)?.collect::<Result<_, _>>()?;
        // Declarations of types are only for the type checker.
        let is_served = |path: PathBuf| path.is_file() && path.extension() != Some("ts".as_ref());
        names.retain(|entry| is_served(entry.path()));
        names.sort_by_key(std::fs::DirEntry::file_name);
        for entry in names {
            let path = format!("{folder}{}", entry.file_name().to_string_lossy());
            let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
            gzip.write_all(&std::fs::read(entry.path())?)?;
            let compressed = out.join(format!("{}.gz", path.replace('/', "-")));
            std::fs::write(&compressed, gzip.finish()?)?;
            writeln!(
                source,
                "Asset {{ path: {path:?}, gzip: include_bytes!({compressed:?}) }},"
            )?;
        }
    }
    source.push_str("];\n");
    Ok(std::fs::write(out.join("console.rs"), source)?)
}
