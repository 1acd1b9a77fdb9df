//! Schema negotiation for a masked training run, in which no site sends its own sums.
//!
//! Each site first offers its description without sums, which gives the columns. The sites then add their sums and profiles
//! under masks, and last the flags with which each has compared its profile with the total. The schema is the one that the
//! same sites would negotiate without masks.

use super::{
    Column, ColumnSummary, ImageDescription, Moments, ReportedColumn, SchemaContent, SiteDescription,
    TableDescription,
    merge::merge,
    negotiation::Negotiation,
    normalise::find_name,
    profiles::{self, ProfiledSite},
    requirements::{RunRequirements, Sums},
};
use crate::RunSpec;
use analyses::site_comparison::{comparison::Comparison, profile::ColumnProfile};
use causes::{Code, Note, Severity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The round that the masks of these sums are for. No run has so many rounds.
pub const SCHEMA_ROUND: u64 = u64::MAX;
/// The count of a column, and each 64-bit limb of its sums as two words, which leaves room for the carries.
const MOMENT_WORDS: usize = 1 + 2 * (4 + 8);
/// The number of images, and the sum and the sum of squares of three channels.
const IMAGE_WORDS: usize = 7;
/// The sites are compared only if their profiles fit in a message.
const MAX_PROFILE_WORDS: usize = 80_000;

/// Returns whether a run's sites describe their data in this way.
pub fn is_needed(spec: &RunSpec) -> bool {
    let pipeline = spec.pipeline();
    pipeline.is_masked() && !pipeline.is_analysis() && !pipeline.is_private()
}

/// What a site sends without masks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SchemaOffer {
    /// A random text that gives this description masks of its own.
    nonce: String,
    /// Whether the site's policy allows profiles.
    has_profiles: bool,
    sites: Vec<SiteDescription>,
    /// The tables with too few rows to train on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    small: Vec<String>,
}

fn moments(column: &mut ReportedColumn) -> Option<&mut Moments> {
    match &mut column.told {
        ColumnSummary::Number { moments, .. } | ColumnSummary::YesNo { moments, .. } => Some(moments),
        _ => None,
    }
}

fn is_small(table: &TableDescription) -> bool {
    table.summed_rows() == Some(0)
}

impl SchemaOffer {
    /// Removes the sums and the profiles from a site's description.
    pub fn new(described: &[ProfiledSite], nonce: String, has_profiles: bool) -> Self {
        let mut offer = Self { nonce, has_profiles, sites: Vec::new(), small: Vec::new() };
        for mut site in described.iter().map(|one| one.site.clone()) {
            match &mut site {
                SiteDescription::Table(table) => {
                    offer.small.extend(is_small(table).then(|| table.site.clone()));
                    table
                        .columns
                        .iter_mut()
                        .chain([&mut table.label])
                        .filter_map(moments)
                        .for_each(|sums| *sums = Moments::default());
                }
                SiteDescription::Images(ImageDescription { images, count, sums, squares, .. }) => {
                    (*count, *sums, *squares) = (0, vec![0; sums.len()], vec![0; squares.len()]);
                    images.mean.fill(0.0);
                    images.std.fill(1.0);
                }
                SiteDescription::Text(_) => {}
            }
            offer.sites.push(site);
        }
        offer
    }
}

/// What the coordinator asks all sites to add up.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SchemaSums {
    /// The nonce of each site, by name.
    pub nonces: BTreeMap<String, String>,
    /// The columns of a table, with the label last. Images have none.
    columns: Vec<Column>,
    /// Whether all sites have profiles. Otherwise each approximates them from its sums, because zeros would hide nothing.
    has_profiles: bool,
    is_compared: bool,
    /// The sum of the profiles, in the request for flags.
    totals: Option<Vec<i64>>,
}

fn find<'a>(table: &'a TableDescription, columns: &[Column], index: usize) -> Option<&'a ReportedColumn> {
    if index + 1 == columns.len() {
        return Some(&table.label);
    }
    find_name(table.columns.iter().map(|column| column.name.as_str()), &columns[index].name)
        .map(|at| &table.columns[at])
}

fn encode(moments: &Moments) -> impl Iterator<Item = i64> {
    let limbs = moments.sum.iter().chain(&moments.squares).flat_map(|limb| [limb & 0xffff_ffff, limb >> 32]);
    [moments.count].into_iter().chain(limbs).map(u64::cast_signed)
}

fn decode(words: &[i64]) -> Moments {
    fn limbs<const N: usize>(words: &[i64]) -> [u64; N] {
        let mut carry = 0_u128;
        std::array::from_fn(|limb| {
            carry += u128::from(words[2 * limb].cast_unsigned())
                + (u128::from(words[2 * limb + 1].cast_unsigned()) << 32);
            let low = carry as u64;
            carry >>= 64;
            low
        })
    }
    Moments { count: words[0].cast_unsigned(), sum: limbs(&words[1..]), squares: limbs(&words[9..]) }
}

fn add(total: &mut [i64], words: impl IntoIterator<Item = i64>) {
    total.iter_mut().zip(words).for_each(|(total, word)| *total = total.wrapping_add(word));
}

impl SchemaSums {
    fn comparison(&self, run: &RunRequirements) -> Option<Comparison> {
        self.is_compared.then(|| profiles::comparison(self.columns.iter(), true, run))
    }

    fn sum_words(&self) -> usize {
        if self.columns.is_empty() { IMAGE_WORDS } else { MOMENT_WORDS * self.columns.len() }
    }

    /// The last word is 0, and shows whether the masks have cancelled.
    fn length(&self, comparison: Option<&Comparison>) -> usize {
        1 + match self.totals {
            None => self.sum_words() + comparison.map_or(0, Comparison::word_count),
            Some(_) => comparison.map_or(0, Comparison::flag_count),
        }
    }

    /// Returns whether this is the request for flags.
    pub fn asks_for_flags(&self) -> bool {
        self.totals.is_some()
    }

    /// Returns the vector of a site with this description, before it is masked. It is `None` for a malformed request.
    pub fn answer(&self, spec: &RunSpec, described: &[ProfiledSite]) -> Option<Vec<i64>> {
        let run = RunRequirements::from_spec(spec);
        (self.columns.len() <= super::COLUMNS_MAX + 1 && !(self.is_compared && self.columns.is_empty()))
            .then_some(())?;
        let comparison = self.comparison(&run);
        let words = comparison.as_ref().map_or(0, Comparison::word_count);
        (words <= MAX_PROFILE_WORDS && self.totals.as_ref().is_none_or(|totals| totals.len() == words))
            .then_some(())?;
        let mut vector = vec![0; self.length(comparison.as_ref())];
        for ProfiledSite { site, mut profile } in described.iter().cloned() {
            match site {
                SiteDescription::Images(ImageDescription { count, sums, squares, .. })
                    if self.totals.is_none() =>
                {
                    // A greyscale image counts as three equal channels.
                    let channels = sums.iter().cycle().take(3).chain(squares.iter().cycle().take(3));
                    add(&mut vector, [count].iter().chain(channels).map(|word| word.cast_signed()));
                }
                SiteDescription::Table(mut table) if !self.columns.is_empty() => {
                    run.adopt_names(&mut table, Some(&mut profile));
                    let reports: Vec<_> =
                        (0..self.columns.len()).map(|index| find(&table, &self.columns, index)).collect();
                    let rows = table.summed_rows().unwrap_or(0);
                    let own = |report: Option<&ReportedColumn>| {
                        report.map_or_default(|report| {
                            match profile.get(&report.name).filter(|_| self.has_profiles) {
                                None if self.has_profiles => ColumnProfile::default(),
                                sent => profiles::column_profile(rows, report, sent, self.has_profiles),
                            }
                        })
                    };
                    let compared = comparison.as_ref().filter(|_| !is_small(&table));
                    let profiles: Vec<_> = reports.iter().copied().map(own).collect();
                    if let Some(totals) = &self.totals {
                        add(
                            &mut vector,
                            compared.map_or_default(|comparison| comparison.site_flags(&profiles, totals)),
                        );
                        continue;
                    }
                    for (words, report) in vector.chunks_mut(MOMENT_WORDS).zip(reports) {
                        let sums = report.cloned().and_then(|mut report| moments(&mut report).cloned());
                        add(words, encode(&sums.unwrap_or_default()));
                    }
                    add(
                        &mut vector[self.sum_words()..],
                        compared.map_or_default(|comparison| comparison.site_words(&profiles)),
                    );
                }
                _ => {}
            }
        }
        Some(vector)
    }
}

/// The coordinator's state between the steps.
#[derive(Debug, Clone)]
pub struct MaskedNegotiation {
    request: SchemaSums,
    /// Each worker's descriptions. One of them gets the sums of all.
    sites: Vec<(String, Vec<SiteDescription>)>,
    notes: Vec<Note>,
}

/// The outcome of one step.
#[derive(Debug)]
pub enum NegotiationStep {
    /// All sites of the request must answer it.
    Ask(Box<MaskedNegotiation>),
    /// The schema is known.
    Done(Negotiation),
}

impl MaskedNegotiation {
    /// Reads the offers that the sites have sent as JSON. Also returns the columns that follow from them, without scales.
    pub(super) fn read(
        spec: &RunSpec,
        offers: BTreeMap<String, String>,
    ) -> Result<(Self, Negotiation), Vec<String>> {
        let (mut parsed, mut notes) = (BTreeMap::new(), Vec::new());
        for (worker, text) in offers {
            match serde_json::from_str::<SchemaOffer>(&text) {
                Ok(offer) => drop(parsed.insert(worker, offer)),
                Err(why) => notes.push(
                    Note::remark(format!("the data description from {worker} is invalid: {why}"))
                        .about_sites([worker]),
                ),
            }
        }
        let has_large = parsed.values().any(|offer| offer.small.len() < offer.sites.len());
        let mut sites = Vec::new();
        for (worker, SchemaOffer { sites: all, small, .. }) in &parsed {
            let small = if has_large { &small[..] } else { &[] };
            let is_kept = |site: &&SiteDescription| !matches!(site, SiteDescription::Table(table) if small.contains(&table.site));
            sites.push((worker.clone(), all.iter().filter(is_kept).cloned().collect()));
            notes.extend(small.iter().map(|site| {
                Note::remark(format!("{site} has too few rows to influence the schema")).about_sites([site])
            }));
        }
        let request = SchemaSums {
            nonces: parsed.iter().map(|(worker, offer)| (worker.clone(), offer.nonce.clone())).collect(),
            columns: Vec::new(),
            has_profiles: parsed.values().all(|offer| offer.has_profiles),
            is_compared: false,
            totals: None,
        };
        let state = Self { request, sites, notes };
        let columns = state.merge(spec, Sums::Pending)?;
        Ok((state, columns))
    }

    fn merge(&self, spec: &RunSpec, sums: Sums) -> Result<Negotiation, Vec<String>> {
        let sent = self
            .sites
            .iter()
            .map(|(worker, sites)| (worker.clone(), Ok(sites.iter().cloned().map(Into::into).collect())));
        Ok(merge(sent, &RunRequirements::from_spec(spec).with_sums(sums))?.after_notes(self.notes.clone()))
    }

    /// Starts with the offers that the sites have sent as JSON.
    ///
    /// # Errors
    /// Lists every conflict between the sites.
    pub fn start(spec: &RunSpec, offers: BTreeMap<String, String>) -> Result<NegotiationStep, Vec<String>> {
        let (mut state, agreed) = Self::read(spec, offers)?;
        match agreed.schema.content() {
            SchemaContent::Table(table) => {
                state.request.columns = table.columns.iter().chain([&table.label]).cloned().collect();
                let comparison = profiles::comparison(
                    state.request.columns.iter(),
                    true,
                    &RunRequirements::from_spec(spec),
                );
                state.request.is_compared = comparison.word_count() <= MAX_PROFILE_WORDS;
                state.notes.extend((!state.request.is_compared).then(|| {
                    Note::new(
                        Code::NotScreened,
                        Severity::Note,
                        "the table has too many columns to compare the sites under masks",
                    )
                }));
            }
            SchemaContent::Images(_) => {}
            SchemaContent::Text(_) => return Ok(NegotiationStep::Done(agreed)),
        }
        Ok(NegotiationStep::Ask(Box::new(state)))
    }

    /// Returns the request that is open.
    pub fn request(&self) -> &SchemaSums {
        &self.request
    }

    /// Gives each pooled sum to the first description that has a place for it.
    fn insert_sums(&mut self, run: &RunRequirements, words: &[i64]) {
        let (columns, mut is_placed) = (&self.request.columns, vec![false; self.request.columns.len()]);
        let all = self.sites.iter_mut().flat_map(|(_, sites)| sites);
        let mut widest: Option<&mut ImageDescription> = None;
        for site in all {
            match site {
                SiteDescription::Images(images)
                    if widest.as_ref().is_none_or(|other| other.sums.len() < images.sums.len()) =>
                {
                    widest = Some(images);
                }
                SiteDescription::Table(table) => {
                    run.adopt_names(table, None);
                    for (index, words) in words.chunks(MOMENT_WORDS).take(columns.len()).enumerate() {
                        let name = find(table, columns, index)
                            .filter(|_| !is_placed[index])
                            .map(|report| report.name.clone());
                        let report = table
                            .columns
                            .iter_mut()
                            .chain([&mut table.label])
                            .find(|report| Some(&report.name) == name.as_ref());
                        if let Some(sums) = report.and_then(moments) {
                            (*sums, is_placed[index]) = (decode(words), true);
                        }
                    }
                }
                _ => {}
            }
        }
        if let Some(ImageDescription { count, sums, squares, .. }) = widest {
            let words: Vec<u64> = words.iter().map(|word| word.cast_unsigned()).collect();
            *count = words[0];
            sums.iter_mut()
                .zip(&words[1..4])
                .chain(squares.iter_mut().zip(&words[4..]))
                .for_each(|(own, total)| *own = *total);
        }
    }

    /// Continues with the masked vectors that the sites have sent as JSON.
    ///
    /// # Errors
    /// Explains why there is no sum, or lists the conflicts between the sites.
    pub fn advance(
        mut self,
        spec: &RunSpec,
        vectors: &BTreeMap<String, String>,
    ) -> Result<NegotiationStep, Vec<String>> {
        let run = RunRequirements::from_spec(spec);
        let comparison = self.request.comparison(&run);
        let mut sum = vec![0; self.request.length(comparison.as_ref())];
        for site in self.request.nonces.keys() {
            let vector = vectors.get(site).and_then(|text| serde_json::from_str::<Vec<i64>>(text).ok());
            let vector = vector.filter(|vector| vector.len() == sum.len()).ok_or_else(|| {
                vec![format!("{site} did not send its part of the masked sums, and a second sum without it would reveal its own; submit the run again")]
            })?;
            add(&mut sum, vector);
        }
        if sum.pop() != Some(0) {
            return Err(vec![
                "their masks do not cancel; check that all sites have the same `secure.secret`".to_owned(),
            ]);
        }
        let Some((totals, comparison)) = self.request.totals.as_ref().zip(comparison.as_ref()) else {
            let (sums, profiles) = sum.split_at(self.request.sum_words());
            self.insert_sums(&run, sums);
            if comparison.is_none() {
                return self.merge(spec, Sums::Pooled).map(NegotiationStep::Done);
            }
            self.request.totals = Some(profiles.to_vec());
            return Ok(NegotiationStep::Ask(Box::new(self)));
        };
        let mut agreed = self.merge(spec, Sums::Pooled)?;
        let mut differences = Vec::new();
        for finding in comparison.read_flags(&sum, totals) {
            let name = &self.request.columns[finding.column].name;
            if !profiles::is_known(finding, name, &agreed.notes) {
                differences.push(
                    profiles::unnamed_warning(comparison, finding, name)
                        .map_text(crate::escape_control_characters),
                );
            }
        }
        agreed.notes.splice(..0, differences);
        Ok(NegotiationStep::Done(agreed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::merge::negotiate_simulated;

    fn table(site: &str, scale: f64) -> Vec<ProfiledSite> {
        let column = |name: &str, values: &dyn Fn(f64) -> f64| {
            let moments = Moments::from_values((0..200).map(|row| values(f64::from(row))));
            ReportedColumn { name: name.to_owned(), told: ColumnSummary::Number { unit: None, moments } }
        };
        let columns = vec![
            column("crp", &|row| scale * (3.0 + row / 900.0)),
            column("change", &|row| 0.1 - row),
            column("one", &|_| 1.0),
        ];
        let table = TableDescription {
            site: site.to_owned(),
            label: column("cost", &f64::sqrt),
            columns,
            is_ordered: false,
            reports: Vec::new(),
        };
        vec![SiteDescription::Table(table).into()]
    }

    #[test]
    fn the_masked_steps_give_the_schema_and_the_warnings_of_the_plain_descriptions() {
        let spec =
            RunSpec::from_toml("name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='d'\nsecure={}").unwrap();
        let sites = [("a", 1.0), ("b", 1.1), ("c", 1_000.0)]
            .map(|(site, scale)| (site.to_owned(), table(site, scale)));
        let each = |text: &dyn Fn(&[ProfiledSite]) -> String| {
            sites.iter().map(|(name, own)| (name.clone(), text(own))).collect::<BTreeMap<_, _>>()
        };
        let offers = each(&|own| serde_json::json!(SchemaOffer::new(own, String::new(), false)).to_string());
        assert!(offers.values().all(|offer| !offer.contains("200")));
        let mut step = MaskedNegotiation::start(&spec, offers).unwrap();
        while let NegotiationStep::Ask(state) = step {
            let mut vectors = each(&|own| serde_json::json!(state.request().answer(&spec, own)).to_string());
            step = state.clone().advance(&spec, &vectors).unwrap();
            vectors.remove("b");
            assert!(state.advance(&spec, &vectors).unwrap_err()[0].starts_with("b did not send"));
        }
        let NegotiationStep::Done(agreed) = step else { unreachable!() };
        assert_eq!(
            agreed,
            negotiate_simulated(Some(&spec), sites.into_iter().flat_map(|(_, own)| own).collect()).unwrap()
        );
        assert!(agreed.schema.columns() == 2 && agreed.notes[0].is(Code::SiteDifference));
    }
}
