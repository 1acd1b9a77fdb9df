//! Tests which buffers a worker trains with, uploads and stores when the model's forward pass updates them.

use algorithms::{
    Algorithm, MODEL, Vector, Vectors,
    local::{LocalSteps, StepSettings},
    model_buffers::BUFFERS,
    personal::OWN_BUFFERS,
};
use privacy::sampler::NoiseKey;
use spec::RunSpec;
use std::sync::Arc;
use training::{ClientRound, LocalResult, PreparedUpload, TrainError, TrainJob, UploadPrivacy};

const RUN: &str = "name='b'\nrounds=2\n[model]\nkind='external'\nname='cnn'\ntensors=[['bn.weight',[2]],['fc.weight',[2]]]\n\
    buffers=[['bn.mean',[1]],['bn.var',[1]]]\n";
/// Buffers before the first round.
const FIRST: [f32; 2] = [0.0, 1.0];

/// Trains for two steps with a model whose buffers increase by one in each step.
fn trained(job: &TrainJob) -> Result<LocalResult, TrainError> {
    let size = StepSettings { lr: job.lr, weight_decay: 0.0, clip: None, compat: false };
    let mut local_steps = LocalSteps::new(&job.model, &job.plan, size);
    let mut buffers = job.buffers.as_ref().map_or_else(|| FIRST.to_vec(), |buffers| buffers.to_vec());
    for _ in 0..2 {
        local_steps.step(|w, gradient| {
            gradient.copy_from_slice(w);
            for x in &mut buffers {
                *x += 1.0;
            }
            Ok::<_, TrainError>(())
        })?;
    }
    let mut run = local_steps.finish();
    run.carried.insert(BUFFERS.to_owned(), Arc::new(buffers));
    Ok(LocalResult { run, examples: 4, loss: 0.0 })
}

/// Runs one client round from `state`. Returns the algorithm and the prepared upload.
fn round(sections: &str, state: &Vectors) -> (Box<dyn Algorithm>, PreparedUpload) {
    let spec = Arc::new(RunSpec::from_toml(&[RUN, sections].concat()).expect("a run file"));
    let tensors = spec.external().expect("a model of somebody's own").tensors.clone();
    let algorithm = spec.make_algorithm().expect("an algorithm");
    let server =
        spec.initial_server_state(algorithm.as_ref(), vec![1.0; 4], FIRST.to_vec()).expect("a server");
    let sent = [MODEL].into_iter().chain(algorithm.down().iter().copied());
    let down = sent.map(|name| (name.to_owned(), Arc::clone(&server[name]))).collect();
    let own = spec.personal_tensors(&tensors).expect("there are such");
    let packing = spec.packing(algorithm.as_ref(), &tensors).expect("a packing");
    let key = NoiseKey::new([0; 32]).release(0);
    let client_round = ClientRound {
        spec: &spec,
        algorithm: algorithm.as_ref(),
        packing: packing.as_ref(),
        own: own.as_ref(),
        client: "w",
        lr: 0.1,
        privacy: UploadPrivacy::none(&key, 0),
    };
    let sent = client_round.run(down, state, &mut trained, &mut |_| ());
    (algorithm, sent.expect("an update").vectors)
}

fn values(vector: &Vector) -> &[f32] {
    vector.as_slice()
}

#[test]
fn buffers_are_uploaded_as_deltas_with_the_trained_weights() {
    for sections in ["", "[compression]\nkind='int8'\n", "[algorithm]\nkind='scaffold'\n"] {
        let (algorithm, sent) = round(sections, &Vectors::new());
        assert_eq!(values(&sent.payload[BUFFERS]), [2.0, 2.0], "{sections}");
        assert_eq!(sent.read[BUFFERS], sent.payload[BUFFERS]);
        assert!(sent.next.keys().all(|name| !name.contains(BUFFERS)), "{:?}", sent.next.keys());
        assert_eq!(algorithm.length_of(MODEL, 4), 4);
    }
}

#[test]
fn a_worker_keeps_its_own_normalisation() {
    let (_, sent) = round("[personal]\ntensors=['*.var','bn.weight']\n", &Vectors::new());
    assert_eq!(values(&sent.read[BUFFERS]), [2.0, 0.0], "the variance changes for its worker alone");
    assert_eq!(values(&sent.next[OWN_BUFFERS]), [3.0]);
    let (_, again) = round("[personal]\ntensors=['*.var','bn.weight']\n", &sent.next);
    assert_eq!(values(&again.next[OWN_BUFFERS]), [5.0], "and goes on from there");
    // FedBN: the buffers are not uploaded.
    let (_, first) = round("[personal]\ntensors=['bn.*']\n", &Vectors::new());
    let (_, second) = round("[personal]\ntensors=['bn.*']\n", &first.next);
    assert_eq!(second.payload.keys().collect::<Vec<_>>(), ["delta"]);
    assert_eq!(values(&second.next[OWN_BUFFERS]), [4.0, 5.0]);
}
