//! Archives of model code that runs deliver to sites.
