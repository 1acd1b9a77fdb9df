//! Custom algorithms (`kind = "custom"`). The user writes a Python class, `starling.rule` compiles it to
//! formulas, and this module runs the formulas as an ordinary [`Algorithm`].
//!
//! Vectors are inferred rather than declared. The server stores the outputs of `apply`, a client stores what
//! `finish` keeps, and any vector read as `got.x` is sent to clients. Vectors start at zero by default.
//!
//! If the server and the clients have a vector of the same name, the server's is always the mean of the
//! clients'. Client state is therefore computed from the upload as the coordinator decodes it, which
//! compression may have changed.
//!
//! Custom algorithms have no defaults, so they are not in the registry.

pub mod client_numbers;
mod display;
mod error;
mod external_step;
mod formula;
mod peer;
mod program;
mod round_inputs;

pub use error::{FormulaError, ProgramError, ProgramFault, ServerStepError};
pub use external_step::{ServerStep, ServerStepInput};
pub use formula::{ElementwiseOp, FormulaInputs, FormulaNode, Formulas, VectorSource};
pub use peer::{PeerProgram, PeerResult, PeerStep, PeerVectors, TrainingOutput, is_for_peers, peer_program};
pub use program::{AlgorithmProgram, MeanDivisor, MeanSpec, ProbeKind};
pub use round_inputs::RoundContext;

use crate::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, Params, RoundMetadata, Scalar, Vectors,
    fold::Fold,
    local::{LocalPlan, LocalUpdateRule, Probe},
    parts::mean::server_vector,
    scale,
};
use program::PLAN_VECTORS;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

/// The `kind` that selects a custom algorithm in a stored run.
pub const NAME: &str = "own";
/// The alias of [`NAME`] that messages use.
pub(crate) const STANDARD_NAME: &str = "custom";

/// Parses a run's custom algorithm and applies the run's hyperparameter values.
///
/// # Errors
/// If the program is missing or invalid, or the run sets an unknown hyperparameter.
pub fn program(params: &Params) -> Result<AlgorithmProgram, ParamError> {
    let wrong = |error: ProgramError| ParamError::Key { rule: STANDARD_NAME, detail: error.to_string() };
    let mut program = AlgorithmProgram::read(program_value(params)?).map_err(wrong)?;
    // With this key, a DP-SGD run releases the sites' sizes, as for a built-in algorithm.
    match params.get("weighting").filter(|value| value.is_string()) {
        None => set_keys(&mut program.keys, params)?,
        Some(asked) if *asked == serde_json::json!(program.weighting) => {
            let others = params.iter().filter(|(name, _)| *name != "weighting");
            set_keys(
                &mut program.keys,
                &others.map(|(name, value)| (name.clone(), value.clone())).collect(),
            )?;
        }
        Some(asked) => {
            let detail = format!("`weighting` is {asked}, unlike that of the class; change it there");
            return Err(ParamError::Key { rule: STANDARD_NAME, detail });
        }
    }
    Ok(program)
}

/// Returns the `program` value from a run file's parameters.
fn program_value(params: &Params) -> Result<&Value, ParamError> {
    let wrong = |detail: String| ParamError::Key { rule: STANDARD_NAME, detail };
    if params.contains_key("rule") {
        return Err(wrong(
            "`class` names a Python file, which `starling simulate` and `starling run submit` turn into `program`; \
             only `program` is accepted here"
                .into(),
        ));
    }
    let given = params.get("program");
    given.ok_or_else(|| wrong("missing field `class`, expected \"FILE.py:CLASS\"".into()))
}

/// Overrides the hyperparameters in `keys` with the run file's values.
fn set_keys(keys: &mut BTreeMap<String, f64>, params: &Params) -> Result<(), ParamError> {
    let wrong = |detail: String| ParamError::Key { rule: STANDARD_NAME, detail };
    for (name, value) in params.iter().filter(|(name, _)| *name != "program") {
        let Some(key) = keys.get_mut(name) else {
            let known: Vec<String> = keys.keys().map(|known| format!("`{known}`")).collect();
            let known =
                if known.is_empty() { "no key".into() } else { format!("one of {}", known.join(", ")) };
            return Err(wrong(format!("unknown field `{name}`, expected {known}")));
        };
        let number = value.as_f64().filter(|number| number.is_finite());
        *key = number.ok_or_else(|| wrong(format!("`{name}` is {value}, expected a number")))?;
    }
    Ok(())
}

/// Builds the algorithm from a run file's parameters.
///
/// # Errors
/// As for [`program()`].
pub fn build<S: Scalar>(params: &Params) -> Result<Box<dyn Algorithm<S>>, ParamError> {
    let program = program(params)?;
    let fold = |mean: &MeanSpec| {
        let &[into, from] = intern_names(&[&mean.into, &mean.from]) else {
            unreachable!("two names were interned")
        };
        Fold { into, from, weighting: program.weighting, scale: mean.over.into() }
    };
    let upload: Vec<&str> = program.finish.out.keys().map(String::as_str).collect();
    Ok(Box::new(CustomAlgorithm {
        folds: program.folds.iter().map(fold).collect(),
        server: intern_names(&program.server()),
        down: intern_names(&program.down()),
        mirrored: intern_names(&program.mirrored()),
        upload: intern_names(&upload),
        scalars: intern_names(&client_numbers::uploaded(&program)),
        step: program.step.clone().map(Arc::new),
        program,
    }))
}

/// Interns a list of names, because the trait requires `'static` lists. Each distinct list is leaked once.
pub fn intern_names(names: &[&str]) -> &'static [&'static str] {
    static KNOWN: Mutex<Vec<&'static [&'static str]>> = Mutex::new(Vec::new());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(list) = known.iter().find(|list| ***list == *names) {
        return list;
    }
    let list: Vec<&'static str> = names.iter().map(|name| &*String::leak((*name).to_owned())).collect();
    known.push(list.leak());
    known[known.len() - 1]
}

#[derive(Debug)]
struct CustomAlgorithm {
    program: AlgorithmProgram,
    server: &'static [&'static str],
    down: &'static [&'static str],
    mirrored: &'static [&'static str],
    upload: &'static [&'static str],
    /// The uploads that are single numbers.
    scalars: &'static [&'static str],
    folds: Vec<Fold>,
    step: Option<Arc<Formulas>>,
}

/// A local step defined by formulas. It updates `at.w` and its other state vectors from `at.g`, the gradient
/// including the plan's corrections.
#[derive(Debug, Clone, PartialEq)]
pub struct CustomStep<S = f32> {
    formulas: Arc<Formulas>,
    keys: BTreeMap<String, f64>,
    /// Vectors that stay the same during the round, by their names in the formulas.
    constant: Vectors<S>,
    /// Vectors that are exposed to the model's loss function, by their names in the plan.
    shown: Vectors<S>,
}

/// The numeric inputs of one custom step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepMetadata<S> {
    /// Learning rate.
    pub(crate) lr: S,
    /// One-based step number.
    pub(crate) number: u32,
}

impl<S: Scalar> CustomStep<S> {
    /// Returns the vectors that are exposed to the model's loss function, named `show.NAME`.
    pub fn shown(&self) -> &Vectors<S> {
        &self.shown
    }

    /// Returns the names of the state vectors carried between steps, excluding the weights.
    pub(crate) fn carried(&self) -> impl Iterator<Item = &String> {
        self.formulas.out.keys().filter(|name| *name != MODEL)
    }

    /// Takes one step. `carried` holds the weights, followed by the state vectors in name order.
    pub(crate) fn advance(
        &self,
        carried: &mut [&mut [S]],
        grad: &[S],
        start: &[S],
        metadata: StepMetadata<S>,
    ) {
        let names: Vec<&str> = std::iter::once(MODEL).chain(self.carried().map(String::as_str)).collect();
        let outs: Vec<usize> = names.iter().map(|name| self.formulas.out[*name]).collect();
        let vector = |name: &str| match name {
            "at.g" => VectorSource::Given(grad),
            "run.start" => VectorSource::Given(start),
            _ => match name.strip_prefix("at.") {
                Some(name) => names
                    .iter()
                    .position(|known| *known == name)
                    .map_or(VectorSource::Zeros, VectorSource::Result),
                None => {
                    self.constant.get(name).map_or(VectorSource::Zeros, |vector| VectorSource::Given(vector))
                }
            },
        };
        let number = |name: &str| match name {
            "run.lr" => metadata.lr.wide(),
            "run.step" => f64::from(metadata.number),
            _ => key(&self.keys, name),
        };
        let inputs = FormulaInputs { vector: &vector, number: &number, instead: BTreeMap::new() };
        self.formulas.for_step(metadata.number).compute(&outs, carried, &inputs, grad.len());
    }
}

/// Returns the formulas of a plain SGD step.
fn plain_step() -> Formulas {
    let vector = |name: &str| FormulaNode::Vector(name.to_owned());
    let each = |op, a, b| FormulaNode::Each(op, vec![a, b]);
    let number = FormulaNode::Number("run.lr".to_owned());
    Formulas {
        nodes: vec![
            vector("at.w"),
            vector("at.g"),
            number,
            each(ElementwiseOp::Mul, 2, 1),
            each(ElementwiseOp::Sub, 0, 3),
        ],
        out: [(MODEL.to_owned(), 4)].into(),
        keep: BTreeMap::new(),
    }
}

/// Looks up a hyperparameter. Formulas that are not bound to a round, as during validation, are in round 0.
fn key(keys: &BTreeMap<String, f64>, name: &str) -> f64 {
    if name == round_inputs::ROUND_NUMBER {
        return 0.0;
    }
    name.strip_prefix("key.").and_then(|name| keys.get(name)).copied().unwrap_or(f64::NAN)
}

/// Looks up `got.NAME` in `down` or `own.NAME` in `state`. A missing vector is zero.
fn lookup_vector<'a, S>(name: &str, down: &'a Vectors<S>, state: &'a Vectors<S>) -> VectorSource<'a, S> {
    let vector = match name.split_once('.') {
        Some(("got", name)) => down.get(name),
        Some(("own", name)) => state.get(name),
        _ => None,
    };
    vector.map_or(VectorSource::Zeros, |vector| VectorSource::Given(vector))
}

fn borrowed<S>(vectors: &mut [Vec<S>]) -> Vec<&mut [S]> {
    vectors.iter_mut().map(Vec::as_mut_slice).collect()
}

impl CustomAlgorithm {
    /// Evaluates the outputs `outs` of `finish`. The vectors in `read`, as decoded by the coordinator,
    /// replace the corresponding uploads.
    fn finished<S: Scalar>(
        &self,
        outs: &BTreeMap<String, usize>,
        run: &LocalRun<S>,
        read: &Vectors<S>,
        down: &Vectors<S>,
        state: &Vectors<S>,
    ) -> Vectors<S> {
        let formulas = &self.program.finish;
        let length = run.end.len();
        let vector = |name: &str| match name.split_once('.') {
            Some(("run", "start")) => VectorSource::Given(run.start.as_slice()),
            Some(("run", "end")) => VectorSource::Given(run.end.as_slice()),
            Some(("run", name)) => {
                run.carried.get(name).map_or(VectorSource::Zeros, |vector| VectorSource::Given(vector))
            }
            _ => lookup_vector(name, down, state),
        };
        let number =
            |name: &str| client_numbers::read(run, name).unwrap_or_else(|| key(&self.program.keys, name));
        let are_vectors = formulas.are_vectors();
        let sent = formulas.out.iter().filter(|(_, at)| are_vectors[**at]);
        let instead = sent.filter_map(|(name, at)| Some((*at, read.get(name)?.as_slice())));
        let inputs = FormulaInputs { vector: &vector, number: &number, instead: instead.collect() };
        let (vectors, scalars): (Vec<_>, Vec<_>) = outs.iter().partition(|(_, at)| are_vectors[**at]);
        let places: Vec<usize> = vectors.iter().map(|(_, at)| **at).collect();
        let mut results = vec![vec![S::ZERO; length]; places.len()];
        let numbers = formulas.compute(&places, &mut borrowed(&mut results), &inputs, length);
        let scalars = scalars.into_iter().map(|(name, at)| (name, vec![S::of(numbers[*at])]));
        let all = vectors.into_iter().map(|(name, _)| name).zip(results).chain(scalars);
        all.map(|(name, values)| (name.clone(), Arc::new(values))).collect()
    }

    fn update<S: Scalar>(
        &self,
        down: &Vectors<S>,
        state: &Vectors<S>,
        shown: Vectors<S>,
    ) -> LocalUpdateRule<S> {
        let plain = || (!shown.is_empty()).then(|| Arc::new(plain_step()));
        let Some(formulas) = self.step.clone().or_else(plain) else { return LocalUpdateRule::Sgd };
        let constant = formulas.nodes.iter().filter_map(|node| {
            let FormulaNode::Vector(name) = node else { return None };
            let (of, short) = name.split_once('.')?;
            let vectors = match of {
                "got" => down,
                "own" => state,
                _ => return None,
            };
            Some((name.clone(), Arc::clone(vectors.get(short)?)))
        });
        LocalUpdateRule::Own(CustomStep {
            constant: constant.collect(),
            formulas: Arc::clone(&formulas),
            keys: self.program.keys.clone(),
            shown,
        })
    }
}

impl<S: Scalar> Algorithm<S> for CustomAlgorithm {
    fn for_round(&self, context: RoundContext) -> Option<Box<dyn Algorithm<S>>> {
        let program = self.program.depends_on_round().then(|| self.program.for_round(context))?;
        let step = program.step.clone().map(Arc::new);
        Some(Box::new(Self { program, step, folds: self.folds.clone(), ..*self }))
    }

    fn server_vectors(&self) -> &'static [&'static str] {
        self.server
    }

    fn initial(&self, name: &str) -> S {
        S::of(self.program.begin.get(name).copied().unwrap_or(0.0))
    }

    fn down(&self) -> &'static [&'static str] {
        self.down
    }

    fn has_client_state(&self) -> bool {
        !self.program.finish.keep.is_empty()
    }

    fn mirrored(&self) -> &'static [&'static str] {
        self.mirrored
    }

    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        self.upload.iter().map(|name| (*name, if self.scalars.contains(name) { 1 } else { d })).collect()
    }

    fn folds(&self) -> Vec<Fold> {
        self.folds.clone()
    }

    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let formulas = &self.program.plan;
        let length = down[MODEL].len();
        let names = PLAN_VECTORS.into_iter().chain(self.program.shown());
        let (names, places): (Vec<&str>, Vec<usize>) =
            names.filter_map(|name| Some((name, *formulas.out.get(name)?))).unzip();
        let mut results = vec![vec![S::ZERO; length]; places.len()];
        let vector = |name: &str| lookup_vector(name, down, state);
        let number = |name: &str| key(&self.program.keys, name);
        let inputs = FormulaInputs { vector: &vector, number: &number, instead: BTreeMap::new() };
        let numbers = formulas.compute(&places, &mut borrowed(&mut results), &inputs, length);
        let number = |name: &str, usual: S| formulas.out.get(name).map_or(usual, |at| S::of(numbers[*at]));
        let mut vectors: BTreeMap<&str, Vec<S>> = names.into_iter().zip(results).collect();
        let rho = number("rho", S::ZERO);
        let shift = vectors.remove("shift");
        let offset = vectors.remove("offset");
        let shown = vectors.into_iter().map(|(name, vector)| (name.to_owned(), Arc::new(vector)));
        LocalPlan {
            grad_scale: number("scale", S::ONE),
            prox: number("prox", S::ZERO),
            shift: shift.map(Arc::new),
            offset: offset.map(Arc::new),
            probe: match self.program.probe {
                ProbeKind::Here => Probe::Here,
                // Take two gradients even if `rho` is 0. The number of gradients must not depend on changing
                // vectors, or its privacy cost could not be charged before the run.
                ProbeKind::Ascent => Probe::Ascent { rho },
                ProbeKind::Merged => Probe::Merged { rho, merge: number("merge", S::ONE) },
            },
            update: self.update(down, state, shown.collect()),
            start_loss: client_numbers::is_in_finish(&self.program, client_numbers::START_LOSS),
            ..LocalPlan::default()
        }
    }

    fn finish(&self, run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let finish = &self.program.finish;
        let upload = self.finished(&finish.out, &run, &Vectors::new(), down, state);
        let next = self.finished(&finish.keep, &run, &upload, down, state);
        Finished { upload, next }
    }

    fn keeps_what_is_read(&self) -> bool {
        !self.program.finish.keep.is_empty()
    }

    fn keep(
        &self,
        run: &LocalRun<S>,
        read: &Vectors<S>,
        down: &Vectors<S>,
        state: &Vectors<S>,
    ) -> Option<Vectors<S>> {
        Some(self.finished(&self.program.finish.keep, run, read, down, state))
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        // New workers start with zero state, which shrinks the means over all workers.
        let growth = metadata.growth::<S>();
        for name in self.mirrored.iter().filter(|_| growth != S::ONE) {
            scale(server_vector(server, name), growth);
        }
        let formulas = &self.program.apply;
        let length = server[MODEL].len();
        let (names, places): (Vec<&String>, Vec<usize>) = formulas.out.iter().unzip();
        // Updating in place is safe because each block is read before it is written. Only shared vectors are
        // copied.
        let taken = names.iter().map(|name| server.remove(*name).map_or_default(Arc::unwrap_or_clone));
        let mut results: Vec<Vec<S>> = taken.collect();
        let vector = |name: &str| match name.split_once('.') {
            Some(("server", name)) => names
                .iter()
                .position(|known| *known == name)
                .map_or(VectorSource::Zeros, VectorSource::Result),
            Some(("mean", name)) => VectorSource::Given(mean[name].as_slice()),
            // `AlgorithmProgram::run_external_step` stores these under their full names.
            Some(("next", _)) => VectorSource::Given(mean[name].as_slice()),
            _ => VectorSource::Zeros,
        };
        let number = |name: &str| match name {
            "round.share" => metadata.included as f64 / metadata.population.max(1) as f64,
            "round.included" => metadata.included as f64,
            "round.population" => metadata.population as f64,
            _ => name
                .strip_prefix("mean.")
                .map_or_else(|| key(&self.program.keys, name), |name| mean[name][0].wide()),
        };
        let inputs = FormulaInputs { vector: &vector, number: &number, instead: BTreeMap::new() };
        formulas.compute(&places, &mut borrowed(&mut results), &inputs, length);
        server.extend(names.into_iter().cloned().zip(results.into_iter().map(Arc::new)));
    }
}
