//! `starling peer init` and `starling peer key`: create keys at the site that uses them, and pin them in the members
//! file.

use crate::{
    access::ca,
    inputs::{
        other_budgets::second_budget_warning,
        read_options::ReadOptionArgs,
        site_file::{Preset, SiteKind, SiteSections, pretrained_section},
    },
    terminal::{output, shell::flag},
};
use ::peer::{MemberList, split_address};
use causes::{CommandError, FailureCode};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use data::DataSource;
use identity::{IdentityBundle, Role};
use serde::Serialize;
use serde_json::json;
use simulation::experiments::sweep::DataArg;
use spec::names::WorkerName;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

#[derive(Debug, clap::Args)]
struct MemberArgs {
    /// Name of the member
    #[arg(long)]
    name: WorkerName,
    /// Address at which other peers reach this one; omit it if the peer can only dial out
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    address: Option<String>,
    /// Validity of the certificate in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct InitArgs {
    #[command(flatten)]
    member: MemberArgs,
    /// Run file that the sites share
    #[arg(long, value_name = "FILE", default_value = "run.toml")]
    run: PathBuf,
    /// Shared file to which the member entry is appended [default: the run file]
    #[arg(long, value_name = "FILE")]
    members: Option<PathBuf>,
    /// Folder for peer.toml, the private key peer.pem and the peer's state
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Address to listen on [default: the port of --address, or else 127.0.0.1:7079]
    #[arg(long, value_name = "ADDR")]
    listen: Option<SocketAddr>,
    /// A data file or folder, with the name that runs use for it; can be repeated
    #[arg(long, value_name = "NAME=PATH")]
    data: Vec<DataArg>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Policy to write
    #[arg(long, value_enum, default_value = "consortium")]
    preset: Preset,
}

#[derive(Debug, clap::Args)]
pub(super) struct KeyArgs {
    #[command(flatten)]
    member: MemberArgs,
    /// Role of the member
    #[arg(long, default_value = "peer")]
    #[arg(value_parser = PossibleValuesParser::new(["peer", "observer", "operator"]).try_map(|role| role.parse::<Role>()))]
    role: Role,
    /// Shared file to which the member entry is appended
    #[arg(long, value_name = "FILE", default_value = "run.toml")]
    members: PathBuf,
    /// Identity file to write
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

/// The keys that `init` writes. Paths are absolute, so that commands work from any folder.
#[derive(Serialize)]
struct InitialConfig<'a> {
    name: &'a WorkerName,
    run: PathBuf,
    members: PathBuf,
    identity: PathBuf,
    state_dir: PathBuf,
    listen: Option<SocketAddr>,
    advertise: Option<&'a str>,
}

fn parse_address(text: &str) -> Result<String, &'static str> {
    split_address(text).map(|_| text.to_owned()).ok_or("expected HOST:PORT")
}

/// Listens on all interfaces unless the address is a loopback one, because a public address may belong to a router.
fn listen_address(advertised: &str) -> Option<SocketAddr> {
    let (host, port) = split_address(advertised)?;
    let ip = match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    Some(SocketAddr::new(ip, port))
}

fn absolute(path: &Path) -> Result<PathBuf, CommandError> {
    std::path::absolute(path).map_err(|error| CommandError::usage(format!("{}: {error}", path.display())))
}

fn datasets(args: &InitArgs) -> Result<BTreeMap<String, DataSource>, CommandError> {
    let mut all = BTreeMap::new();
    for given in &args.data {
        let wrong = |why: &str| CommandError::usage(format!("--data {}: {why}", given.path().display()));
        let name = given
            .name()
            .ok_or_else(|| wrong("expected NAME=PATH, where NAME is the run file's `data.name`"))?;
        let path = absolute(given.path())?;
        path.metadata().map_err(|error| {
            CommandError::new(FailureCode::NotFound, format!("{}: {error}", path.display()))
        })?;
        let (_, source) = data::detect(&path).map_err(|error| CommandError::new(FailureCode::Data, error))?;
        if all.insert(name.to_owned(), source.with_keys(&args.reading.keys()?)).is_some() {
            return Err(wrong(&format!("the name `{name}` is given twice")));
        }
    }
    Ok(all)
}

/// Returns the base model if the run file has a pretrained model, and allows only the columns that it names.
fn adopt_pretrained_run(file: &Path, datasets: &mut BTreeMap<String, DataSource>) -> Option<String> {
    let run: toml::Table = std::fs::read_to_string(file).ok()?.parse().ok()?;
    let value = |section: &str, key: &str| Some(run.get(section)?.get(key)?.as_str()?.to_owned());
    value("model", "kind").filter(|kind| kind == "pretrained")?;
    if let Some(DataSource::Table(table)) = value("data", "name").and_then(|name| datasets.get_mut(&name))
        && let Some(text) = value("model", "text_column")
    {
        let keys = &mut table.keys;
        keys.label = keys.label.take().or_else(|| value("model", "label_column"));
        if keys.only.is_empty() {
            keys.only.push(text);
        }
    }
    value("model", "base")
}

/// Warns about a run file with which the peer could not start.
fn run_file_warning(args: &InitArgs, datasets: &BTreeMap<String, DataSource>) -> Option<String> {
    let file = args.run.display();
    if !args.run.exists() {
        let text = format!(
            "warning: there is no run file {file}, so a new one holds only this member; if you meant another file, delete \
             the files that were written, and repeat the command with --run FILE"
        );
        return args.members.is_none().then_some(text);
    }
    let run: toml::Table = output::read_settings(&args.run).ok()?.parse().ok()?;
    let name = run.get("data")?.get("name")?.as_str()?;
    (!datasets.is_empty() && !datasets.contains_key(name)).then(|| {
        format!("warning: {file} needs the data set `{name}`, which --data does not name; correct the name in peer.toml")
    })
}

/// Runs `starling peer init`.
pub(super) fn init(args: &InitArgs) -> Result<(), CommandError> {
    let MemberArgs { name, address, .. } = &args.member;
    let file = args.dir.join("peer.toml");
    output::refuse_existing_secret(&file)?;
    let config = InitialConfig {
        name,
        run: absolute(&args.run)?,
        members: absolute(args.members.as_ref().unwrap_or(&args.run))?,
        identity: absolute(&args.dir.join("peer.pem"))?,
        state_dir: absolute(&args.dir.join("starling-peer"))?,
        listen: args.listen.or_else(|| listen_address(address.as_ref()?)),
        advertise: address.as_deref(),
    };
    let mut datasets = datasets(args)?;
    let base = adopt_pretrained_run(&args.run, &mut datasets);
    let mut sections = SiteSections::new(SiteKind::Peer, args.preset, &mut datasets, None)?;
    if let Some((section, note)) = base.as_deref().map(pretrained_section) {
        sections.text += &section;
        sections.notes.push(note);
    }
    for (name, source) in datasets.iter().filter(|_| args.preset == Preset::Private) {
        sections.notes.extend(second_budget_warning(&file, &config.state_dir, name, source));
    }
    sections.notes.extend(run_file_warning(args, &datasets));
    let members = MembersFile::read(&config.members)?;
    if members.list.peers().iter().any(|(listed, _)| listed == name.as_str()) {
        return Err(CommandError::usage(format!(
            "{} already lists peer `{name}`; choose another name, or renew its key with `starling peer key`",
            config.members.display()
        )));
    }
    let text = toml::to_string(&config).map_err(CommandError::internal)? + &sections.text;
    let report = members.add(&args.member, Role::Peer, &config.identity)?;
    output::write_file(&file, false, &[text.as_bytes()])?;
    sections.notes.iter().for_each(|note| output::note(spec::escape_control_characters(note)));
    output::note(format!(
        "when all sites are listed, run `starling peer{}`",
        flag("config", &file.to_string_lossy())
    ));
    output::line(report)
}

/// Runs `starling peer key`.
pub(super) fn key(args: &KeyArgs) -> Result<(), CommandError> {
    if args.role != Role::Peer && args.member.address.is_some() {
        return Err(CommandError::usage(
            "--address is only for peers, because other roles accept no connections",
        ));
    }
    output::line(MembersFile::read(&args.members)?.add(&args.member, args.role, &args.to)?)
}

/// A members file, which need not exist yet.
struct MembersFile<'a> {
    path: &'a Path,
    text: String,
    list: MemberList,
}

impl<'a> MembersFile<'a> {
    fn read(path: &'a Path) -> Result<Self, CommandError> {
        let text = if path.exists() { output::read_settings(path)? } else { String::new() };
        let keys = text.parse::<toml::Table>().unwrap_or_default();
        let is_run = ["model", "analysis", "analyses"].iter().any(|key| keys.contains_key(*key));
        // A member entry would make such a file invalid, for the coordinator too.
        if is_run && keys.get("mode").and_then(toml::Value::as_str) != Some("decentralised") {
            return Err(CommandError::usage(format!(
                "{} is a run for a coordinator, because it lacks `mode = \"decentralised\"`; give the file that `starling \
                 init run --mode decentralised` wrote",
                path.display()
            )));
        }
        Self::parse(path, text)
    }

    fn parse(path: &'a Path, text: String) -> Result<Self, CommandError> {
        let list = MemberList::parse(&text)
            .map_err(|why| CommandError::usage(format!("{}: {why}", path.display())))?;
        Ok(Self { path, text, list })
    }

    /// Creates an identity file and appends its entry. A renewed peer keeps its address. Returns the command's output.
    fn add(&self, member: &MemberArgs, role: Role, to: &Path) -> Result<String, CommandError> {
        output::refuse_existing_secret(to)?;
        let name = member.name.as_str();
        let previous =
            self.list.peers().into_iter().rfind(|(listed, _)| role == Role::Peer && listed == name);
        let address = member.address.clone().or_else(|| previous?.1);
        let bundle = IdentityBundle::self_issued(role, name, ca::valid_for_days(member.days))
            .map_err(CommandError::internal)?;
        let entry = MemberList::format_entry(&bundle, address.as_deref()).map_err(CommandError::internal)?;
        let extended = Self::parse(self.path, format!("{}\n{entry}", self.text))?;
        bundle.save(to).map_err(|error| CommandError::new(FailureCode::Create, error))?;
        // A key without an entry is useless, and would block the next attempt.
        output::write_file(self.path, true, &[extended.text.as_bytes()])
            .inspect_err(|_| drop(std::fs::remove_file(to)))?;
        output::note(format!("wrote the private key {}, which stays at this site", to.display()));
        output::note(format!("appended the public entry to {}, which every site needs", self.path.display()));
        let object = json!({
            "name": name, "identity": to, "members": self.path, "entry": entry,
            "fingerprint": bundle.fingerprint().to_string(), "until": bundle.identity().not_after,
        });
        Ok(if member.json { object.to_string() } else { entry.trim_end().to_owned() })
    }
}
