//! `skiff version`.

use anyhow::{Context as _, Result};
use api_machinery::VERSION;
use clap::{Args, ValueEnum};

/// Flags of `skiff version`.
#[derive(Args)]
pub struct VersionFlags {
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value_t)]
    output: Output,
}

#[derive(Clone, Copy, Default, ValueEnum)]
enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// JSON
    Json,
}

/// The command's output. Its first line of text equals that of `skiff --version`.
pub fn text(flags: &VersionFlags) -> Result<String> {
    let build =
        host::process::build_id::of(&std::env::current_exe()?).context("cannot read this executable")?;
    let kubernetes = VERSION.split('+').next().unwrap_or(VERSION);
    let platform = format!("linux/{}", host::system::architecture(std::env::consts::ARCH));

    Ok(match flags.output {
        Output::Text => {
            format!("skiff {VERSION}\nKubernetes API: {kubernetes}\nPlatform: {platform}\nBuild: {build}\n")
        }
        Output::Json => {
            let fields = serde_json::json!({
                "gitVersion": VERSION,
                "skiffVersion": env!("CARGO_PKG_VERSION"),
                "kubernetesVersion": kubernetes,
                "platform": platform,
                "build": build,
            });
            format!("{fields:#}\n")
        }
    })
}
