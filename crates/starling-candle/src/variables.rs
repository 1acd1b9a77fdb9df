//! Creates a model's variables from the run's seed, and maps them to Starling's flat vector.
//!
//! Candle cannot seed its random numbers on a CPU, and peers must start from equal weights. Initial values are therefore
//! sampled here, from one stream for each name, and are the same on every device.

use crate::model::uniform;
use algorithms::seed;
use candle_core::{DType, Device, Result, Shape, Tensor, Var, bail};
use candle_nn::{Init, VarBuilder, init::NormalOrUniform, var_builder::SimpleBackend};
use platform::sync::lock;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// The usual causes of a missing gradient, in candle 0.11.
const NO_GRADIENT: &str = "These candle operations have no backward pass: `LayerNorm`, `RmsNorm`, `ops::layer_norm`, \
    `ops::rms_norm`, `ops::softmax_last_dim`, `ops::sdpa`, `rotary_emb::rope`, `rope_i`, `rope_thd` and quantised matrix \
    products. Use `ops::layer_norm_slow`, `ops::rms_norm_slow`, `ops::softmax` and `rotary_emb::rope_slow` instead.";

/// Collects the variables while a model is built.
#[derive(Clone)]
pub(crate) struct VariableStore {
    seed: u64,
    device: Device,
    /// `None` once the model is built.
    created: Arc<Mutex<Option<BTreeMap<String, Var>>>>,
}

impl VariableStore {
    pub(crate) fn new(seed: u64, device: &Device) -> Self {
        Self { seed, device: device.clone(), created: Arc::new(Mutex::new(Some(BTreeMap::new()))) }
    }

    pub(crate) fn builder(&self) -> VarBuilder<'static> {
        VarBuilder::from_backend(Box::new(self.clone()), DType::F32, self.device.clone())
    }

    /// Orders the variables as in `run_order`, or else by name. The worker lets the model take the local steps only if
    /// it has the run's order.
    pub(crate) fn finish(self, run_order: &[String]) -> Variables {
        let created = lock(&self.created).take().unwrap_or_default();
        let (buffers, mut trained): (Vec<_>, Vec<_>) = created
            .into_iter()
            .partition(|(name, _)| matches!(name.rsplit('.').next(), Some("running_mean" | "running_var")));
        trained.sort_by_cached_key(|(name, _)| run_order.iter().position(|other| other == name));
        Variables { device: self.device, trained, buffers, without_gradient: BTreeSet::new() }
    }
}

impl SimpleBackend for VariableStore {
    fn get(&self, shape: Shape, name: &str, init: Init, dtype: DType, device: &Device) -> Result<Tensor> {
        let mut created = lock(&self.created);
        let Some(created) = created.as_mut() else {
            bail!(
                "`{name}` would not be trained; create all variables in the function that builds the model"
            );
        };
        if let Some(known) = created.get(name) {
            if *known.shape() != shape {
                bail!("`{name}` is requested with the shapes {:?} and {shape:?}", known.shape());
            }
            return Ok(known.as_tensor().clone());
        }
        let values = sample(init, &shape, seed::derive(self.seed, "initial", &[seed::hash_name(name)]));
        let variable = Var::from_tensor(&Tensor::from_vec(values, shape, device)?.to_dtype(dtype)?)?;
        created.insert(name.to_owned(), variable.clone());
        Ok(variable.into_inner())
    }

    fn get_unchecked(&self, name: &str, _: DType, _: &Device) -> Result<Tensor> {
        bail!("`{name}` needs a shape; use `get` or `get_with_hints`")
    }

    fn contains_tensor(&self, name: &str) -> bool {
        lock(&self.created).as_ref().is_some_and(|created| created.contains_key(name))
    }
}

/// Samples from the distribution that candle gives `init`.
fn sample(init: Init, shape: &Shape, stream: u64) -> Vec<f32> {
    // The Box-Muller transform.
    let normal = |index: usize| {
        let radius = (-2.0 * libm::log(1.0 - uniform(stream, 2 * index))).sqrt();
        radius * libm::cos(std::f64::consts::TAU * uniform(stream, 2 * index + 1))
    };
    let value = |index: usize| match init {
        Init::Const(value) => value,
        Init::Uniform { lo, up } => lo + (up - lo) * uniform(stream, index),
        Init::Randn { mean, stdev } => mean + stdev * normal(index),
        Init::Kaiming { dist, fan, non_linearity } => {
            let standard = match dist {
                NormalOrUniform::Normal => normal(index),
                NormalOrUniform::Uniform => 3_f64.sqrt() * (2.0 * uniform(stream, index) - 1.0),
            };
            standard * non_linearity.gain() / (fan.for_shape(shape) as f64).sqrt()
        }
    };
    (0..shape.elem_count()).map(|index| value(index) as f32).collect()
}

/// A model's variables, in the order of the flat vector. That vector is `f32`, whatever their type is.
#[derive(Debug)]
pub(crate) struct Variables {
    device: Device,
    trained: Vec<(String, Var)>,
    /// BatchNorm statistics, which the forward pass updates.
    buffers: Vec<(String, Var)>,
    /// The variables that a warning has named.
    without_gradient: BTreeSet<String>,
}

impl Variables {
    /// Returns the name and the length of each trained variable.
    pub(crate) fn trained(&self) -> impl Iterator<Item = (&str, usize)> {
        self.trained.iter().map(|(name, variable)| (name.as_str(), variable.elem_count()))
    }

    pub(crate) fn trained_len(&self) -> usize {
        self.trained().map(|(_, length)| length).sum()
    }

    pub(crate) fn has_buffers(&self) -> bool {
        !self.buffers.is_empty()
    }

    /// Lists the tensors for the response to `open`.
    pub(crate) fn describe(&self) -> Vec<Value> {
        let kinds = [(&self.trained, "trained"), (&self.buffers, "buffer")].into_iter();
        kinds
            .flat_map(|(all, kind)| all.iter().map(move |(name, var)| json!([name, var.dims(), kind])))
            .collect()
    }

    /// Returns the weights, followed by the buffers.
    pub(crate) fn values(&self) -> Result<Vec<f32>> {
        Ok([to_host(&self.trained)?, self.buffer_values()?].concat())
    }

    pub(crate) fn buffer_values(&self) -> Result<Vec<f32>> {
        to_host(&self.buffers)
    }

    /// Copies the trained part of a shared vector to the device.
    pub(crate) fn to_device(&self, values: &[f32]) -> Result<Tensor> {
        Tensor::new(&values[..self.trained_len()], &self.device)
    }

    pub(crate) fn set_weights(&self, weights: &Tensor) -> Result<()> {
        assign(&self.trained, weights)
    }

    pub(crate) fn set_buffers(&self, values: &[f32]) -> Result<()> {
        if values.is_empty() { Ok(()) } else { assign(&self.buffers, &Tensor::new(values, &self.device)?) }
    }

    /// Returns the value of a loss, and its flat gradient on the device.
    pub(crate) fn backward(&mut self, loss: &Tensor) -> Result<(f64, Tensor)> {
        if loss.elem_count() != 1 {
            bail!("the loss has the shape {:?}; return its mean over the batch", loss.shape());
        }
        let gradients = loss.backward()?;
        let (mut parts, mut missing) = (Vec::new(), Vec::new());
        for (name, variable) in &self.trained {
            parts.push(if let Some(gradient) = gradients.get(variable) {
                gradient.detach().flatten_all()?.to_dtype(DType::F32)?
            } else {
                missing.extend(self.without_gradient.insert(name.clone()).then_some(name.as_str()));
                Tensor::zeros(variable.elem_count(), DType::F32, &self.device)?
            });
        }
        // It is no error, because a model may skip a layer in some batches or detach one on purpose.
        if !missing.is_empty() {
            eprintln!(
                "warning: no gradient reaches `{}`, so training does not change these variables. {NO_GRADIENT}",
                missing.join("`, `")
            );
        }
        let value: f32 = loss.reshape(())?.to_dtype(DType::F32)?.to_scalar()?;
        Ok((value.into(), Tensor::cat(&parts, 0)?))
    }
}

fn to_host(variables: &[(String, Var)]) -> Result<Vec<f32>> {
    let mut values = Vec::new();
    for (_, variable) in variables {
        values.extend(variable.flatten_all()?.to_dtype(DType::F32)?.to_vec1::<f32>()?);
    }
    Ok(values)
}

fn assign(variables: &[(String, Var)], flat: &Tensor) -> Result<()> {
    let mut start = 0;
    for (_, variable) in variables {
        let values = flat.narrow(0, start, variable.elem_count())?.reshape(variable.shape())?;
        variable.set(&values.to_dtype(variable.dtype())?)?;
        start += variable.elem_count();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use candle_nn::init::{DEFAULT_KAIMING_NORMAL, DEFAULT_KAIMING_UNIFORM};

    #[test]
    fn initial_values_have_the_moments_that_candle_gives_them() {
        let shape = Shape::from((400, 50));
        for (init, mean, deviation) in [
            (Init::Const(3.0), 3.0, 0.0),
            (Init::Uniform { lo: 1.0, up: 2.0 }, 1.5, 12_f32.sqrt().recip()),
            (Init::Randn { mean: -1.0, stdev: 0.5 }, -1.0, 0.5),
            (DEFAULT_KAIMING_NORMAL, 0.0, 0.2),
            (DEFAULT_KAIMING_UNIFORM, 0.0, 0.2),
        ] {
            let values = sample(init, &shape, 7);
            let found = values.iter().sum::<f32>() / 20_000.0;
            let spread = (values.iter().map(|value| (value - found).powi(2)).sum::<f32>() / 20_000.0).sqrt();
            assert!((found - mean).abs() <= 0.03 * deviation, "{init:?}: {found}");
            assert!((spread - deviation).abs() <= 0.03 * deviation, "{init:?}: {spread}");
        }
    }

    #[test]
    fn initial_values_depend_only_on_the_seed_and_the_name() {
        let values = |seed, names: [&str; 2]| {
            let store = VariableStore::new(seed, &Device::Cpu);
            let builder = store.builder();
            for name in names {
                builder.get_with_hints(3, name, DEFAULT_KAIMING_NORMAL).unwrap();
            }
            let variables = store.finish(&[]);
            assert!(builder.get(3, "late").unwrap_err().to_string().contains("would not be trained"));
            variables.values().unwrap()
        };
        let first = values(1, ["a", "b"]);
        assert_eq!(first, values(1, ["b", "a"]));
        assert!(first != values(2, ["a", "b"]) && first[..3] != first[3..]);
    }
}
