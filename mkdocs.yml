site_name: Gossamer
site_description: Peer-to-peer neural network training with no central server
strict: true
hooks: [scripts/mkdocs_hooks.py]
watch: [README.md]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

extra_css: [site.css]

markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Home: index.md
  - For volunteers: VOLUNTEERS.md
  - For organisers: TEACHING.md
  - Start:
      - Installation: INSTALL.md
      - Tutorial: TUTORIAL.md
      - Concepts: CONCEPTS.md
      - Status: STATUS.md
  - Guides:
      - Fine-tuning: FINE-TUNING.md
      - Learning from private data: PRIVACY.md
      - Pretraining: PRETRAINING.md
      - Data: DATA.md
      - Joining: JOINING.md
      - Your own loop: OWN-LOOP.md
      - Hardware: HARDWARE.md
      - Operating a node: OPERATING.md
      - Security and privacy: THREATS.md
      - One-byte mode: ONE-BYTE.md
      - Simulator: SIMULATOR.md
      - Troubleshooting: TROUBLESHOOTING.md
  - Reference:
      - Commands: CLI.md
      - Run spec: RUN-SPEC.md
      - Settings: SETTINGS.md
      - Supported models: MODELS.md
      - API: API.md
      - Compatibility: COMPATIBILITY.md
      - Changelog: CHANGELOG.md
  - Results:
      - Results: RESULTS.md
      - Research: RESEARCH.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Algorithms: ALGORITHMS.md
      - Networking: NETWORKING.md
      - Storage: STORAGE.md
      - Protocol: PROTOCOL.md
      - Contributing: CONTRIBUTING.md
      - Security policy: SECURITY.md
