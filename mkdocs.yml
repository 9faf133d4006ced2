# `make docs` builds the site into build/site. A broken link or anchor, or a page that `nav` lacks, fails the build.
site_name: Libra
site_description: Simulation-first resource management for agentic RL post-training
site_dir: build/site
strict: true
use_directory_urls: false
not_in_nav: /repository/*/**/README.md
extra_css: [assets/site.css]
hooks: [tools/_site.py]
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}

theme:
  name: material
  font: false # the site loads nothing from other hosts
  icon: {logo: material/scale-balance}
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the anchors that GitHub gives

nav:
  - Start:
      - Install and glossary: index.md
      - tutorial.md
      - advise.md
      - status.md
  - Simulate:
      - simulator.md
      - policies.md
      - workloads.md
      - sweeps.md
      - models.md
  - Train:
      - training.md
      - tasks.md
      - agents.md
      - verl.md
      - gpu.md
  - Mechanisms:
      - colocation.md
      - speculation.md
      - planner.md
      - routing.md
      - fleet.md
  - Operate:
      - cluster_manual.md
      - operations.md
      - upgrading.md
  - Evidence:
      - benchmark.md
      - results.md
      - fidelity.md
      - costs.md
  - Reference:
      - configuration_reference.md
      - executor_reference.md
      - fleet_reference.md
      - environment.md
      - api.md
  - Notebooks:
      - repository/notebooks/01_first_sweep.md
      - repository/notebooks/02_own_policy.md
      - repository/notebooks/03_own_planner.md
      - repository/notebooks/04_cmlfq_and_mixed_tp.md
      - repository/notebooks/05_calibrate_and_validate.md
      - repository/notebooks/06_shared_pool.md
  - Develop:
      - repository/CONTRIBUTING.md
      - repository/ARCHITECTURE.md
      - repository/benchmarks/README.md
