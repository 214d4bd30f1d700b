# A conda environment, as an alternative to scripts/setup.sh. Run these commands in the checkout:
#
#   conda env create -f environment.yml && conda activate pushreduce
#   pip install --no-deps --no-build-isolation -e .
#   pushreduce install-horovod
#
# The last command builds Horovod for this PyTorch and MPI, which takes several minutes.
# All Python packages and their versions come from requirements.txt.
name: pushreduce
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.15
  - pip
  - mpich>=4
  - compilers
  - cmake
  - make
  - pip:
      - -r requirements.txt
