"""Records and shows a run: metrics, the summary, TensorBoard, plots, traces and the progress bar."""
