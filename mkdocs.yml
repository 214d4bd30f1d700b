# The documentation site. Preview it with `mkdocs serve`, and build it with `mkdocs build --strict`.
site_name: pushreduce
site_description: Train one PyTorch model on several machines over a slow network

# The site mirrors the repository (see docs/hooks/repository_files.py), so these paths start at the repository root.
nav:
  - Start:
      - Overview: README.md
      - Installation: docs/install.md
      - Tutorial for engineers: docs/tutorial.md
      - Tutorial for researchers: docs/comparing.md
      - Troubleshooting and glossary: docs/troubleshooting.md
  - Your script:
      - An unchanged script: docs/run.md
      - From one terminal: docs/ssh.md
      - A program for torchrun: docs/run_ddp.md
      - Sharded models: docs/sharded_models.md
      - Your own loop: docs/your_own_loop.md
      - Named algorithms: docs/named_algorithms.md
      - What auto chooses: docs/automatic_choice.md
      - The slowest links: docs/slowest_links.md
      - What run does: docs/run_reference.md
  - Research:
      - Training runs: docs/training.md
      - Your own data: docs/own_data.md
      - Algorithms: docs/algorithms.md
      - Clusters: docs/several_hosts.md
      - Simulating and planning: docs/simulate_and_plan.md
      - Extending: docs/extending.md
  - Reference:
      - Python API and commands: docs/api.md
      - GPUs: docs/gpus.md
      - Results: docs/results.md
      - Experiments: experiments/README.md
      - Compatibility: docs/compatibility.md
      - Changelog: CHANGELOG.md
      - Design: docs/design.md
      - Contributing: CONTRIBUTING.md

hooks:
  - docs/hooks/command_reference.py
  - docs/hooks/patch_reference.py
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
