//! Parallel execution of a local step's vector operations, for models without their own thread pool.

use algorithms::local::{OneThread, StepExecutor, StepTask};
use rayon::prelude::*;

/// Maximum number of threads to use from the process-wide pool.
#[derive(Debug, Clone, Copy)]
pub struct ThreadLimit(pub usize);

impl StepExecutor for ThreadLimit {
    fn run(&self, tasks: Vec<StepTask<'_>>) {
        if self.0 <= 1 {
            return OneThread.run(tasks);
        }
        let share = tasks.len().div_ceil(self.0).max(1);
        tasks.into_par_iter().chunks(share).for_each(|tasks| OneThread.run(tasks));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeSet, thread};

    #[test]
    fn every_task_is_done_on_no_more_threads_than_allowed() {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(8).build().unwrap();
        for most in [1, 3] {
            let mut done_by = vec![String::new(); 20];
            let tasks = done_by
                .iter_mut()
                .map(|id| -> StepTask<'_> { Box::new(|| *id = format!("{:?}", thread::current().id())) });
            pool.install(|| ThreadLimit(most).run(tasks.collect()));
            let threads: BTreeSet<String> = done_by.into_iter().collect();
            assert!(threads.len() <= most && !threads.contains(""), "{threads:?}");
        }
    }
}
