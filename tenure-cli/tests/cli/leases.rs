//! A lock across the steps of a pipeline.
