# The documentation site. Preview it with `mkdocs serve`, and build it with `mkdocs build --strict`.
site_name: pushreduce
site_description: Train one PyTorch model on several machines over a slow network

# The site mirrors the repository (see docs/hooks/repository_files.py), so these paths start at the repository root.
nav:
  - Start:
      - Overview: README.md
      - Installation: docs/install.md
      - Tutorial: docs/tutorial.md
      - Glossary: docs/glossary.md
  - Guides:
      - An unchanged script: docs/run.md
      - From one terminal: docs/ssh.md
      - A program for torchrun: docs/run_ddp.md
      - Your own loop: docs/your_own_loop.md
      - Your machines: docs/your_machines.md
      - What auto chooses: docs/automatic_choice.md
      - Fine-tuning: docs/fine_tuning.md
      - Joining without restarts: docs/joining.md
      - Sharding: docs/sharding.md
      - Troubleshooting: docs/troubleshooting.md
  - Research:
      - Comparing algorithms: docs/comparing.md
      - Sweeps: docs/sweeps.md
      - Algorithms: docs/algorithms.md
      - Forecasts: docs/forecast.md
      - Compression: docs/compression.md
      - MPI and Slurm: docs/several_hosts.md
      - Simulating and planning: docs/simulate_and_plan.md
      - Emulated cluster: docs/emulated_cluster.md
      - Results: docs/results.md
      - Experiments: experiments/README.md
      - Extending: docs/extending.md
  - Reference:
      - Commands: docs/commands.md
      - Python API: docs/api.md
      - What run does: docs/run_reference.md
      - The shared directory: docs/shared_directory.md
      - What a script may do: docs/script_reference.md
      - Divided batches and own pace: docs/unequal_hosts.md
      - Runs and checkpoints: docs/training.md
      - Data formats: docs/own_data.md
      - torchrun and backends: docs/torchrun.md
      - GPUs: docs/gpus.md
      - DDP's settings: docs/ddp.md
      - Combinations: docs/combinations.md
      - Patches: docs/patches.md
      - Compatibility: docs/compatibility.md
      - Changelog: CHANGELOG.md
      - Contributing: CONTRIBUTING.md
      - Code tour: docs/code.md
      - Design: docs/design.md

hooks:
  - docs/hooks/command_reference.py
  - docs/hooks/repository_files.py
watch: [README.md, CONTRIBUTING.md, CHANGELOG.md, experiments, src]
exclude_docs: /hooks/
extra_css: [theme/extra.css]

validation:
  absolute_links: warn
  anchors: warn
  unrecognized_links: warn
  nav:
    omitted_files: ignore # Experiment pages and source files are reached through links.

theme:
  name: material
  font: false # Use the system's fonts, so that the site loads nothing from the network.
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
