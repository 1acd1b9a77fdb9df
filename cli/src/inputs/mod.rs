//! Reads what commands are given: run files, data and model files.

pub(crate) mod analysed_tables;
pub(crate) mod column_list;
pub(crate) mod data_check;
pub(crate) mod missing_data;
pub(crate) mod model_host;
pub(crate) mod other_budgets;
pub(crate) mod read_options;
pub(crate) mod run_file;
pub(crate) mod scoring;
pub(crate) mod site_file;
pub(crate) mod weights;
