//! `heddle symbols`: lists, attaches and detaches the symbol files and sources of recordings.

use crate::args::{Format, Symbols};
use crate::catalog::recordings::{self, Recording, name_and_id};
use crate::catalog::symbols::read_symbol_files;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, exit_code};
use crate::output::{self, plain};
use crate::work::sources::Sources;
use anyhow::{Context, Result};
use heddle_node::files::symbol_files;
use heddle_proto::query::{Hex, SymbolFile};
use heddle_proto::{RecordingId, v1};
use serde::Serialize;

/// One attached file, as printed by `-o json`.
#[derive(Serialize)]
struct FileView {
    recording: String,
    id: RecordingId,
    file: String,
    bytes: u64,
    address: Option<Hex>,
}

/// Changes the attached files if the options say so, and lists them.
pub async fn run(cluster: &Cluster, command: Symbols, format: Format) -> Result<u8> {
    let added = read_symbol_files(&command.add)?;
    let mut sources = Sources::new(&command.sources)?;
    let mut code = OK;
    let mut views = vec![];
    for mut recording in
        recordings::selected_or_named(cluster, command.selector.as_ref(), &command.recording).await?
    {
        let id = recording.id();
        let name = name_and_id(&recording);
        if command.clear {
            let request = v1::LabelRequest {
                recording: id.to_vec().into(),
                remove: vec![SymbolFile::LABEL.into()],
                ..Default::default()
            };
            cluster
                .store
                .label(request)
                .await
                .with_context(|| format!("cannot detach the symbol files of {name}"))?;
        }
        symbol_files::attach(&cluster.store, id, &added).await.with_context(|| name.clone())?;
        if command.clear || !added.is_empty() {
            recording = Recording::from_row(cluster.store.get(id).await?)?;
        }
        if let Some(sources) = &mut sources {
            match sources.attach(cluster, &recording).await.with_context(|| name.clone()) {
                // The other recordings may have other guests.
                Err(error) if exit_code(&error) == NOTHING => {
                    output::error::print(&error);
                    code = NOTHING;
                    continue;
                }
                attached => attached?,
            }
            recording = Recording::from_row(cluster.store.get(id).await?)?;
        }
        let files = SymbolFile::from_labels(&recording.manifest.labels);
        if files.is_empty() && !output::is_machine_readable(format) {
            output::line(format!("{name}: no symbol files are attached"))?;
        }
        for SymbolFile { image, address } in files {
            let recording = recording.manifest.name.clone();
            let address = address.map(Hex);
            let view = FileView { recording, id, file: image.name, bytes: image.bytes, address };
            let file = plain(&view.file);
            let at = address.map_or_else(String::new, |address| format!(" at {address}"));
            match format {
                Format::Json | Format::Yaml => views.push(view),
                Format::Name => output::line(file)?,
                Format::Table | Format::Wide => {
                    output::line(format!("{name}: {file}{at}, {}", output::bytes(view.bytes)))?
                }
            }
        }
    }
    if matches!(format, Format::Json | Format::Yaml) {
        output::value(format, &views)?;
    }
    Ok(code)
}
