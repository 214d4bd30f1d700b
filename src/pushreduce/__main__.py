"""`python -m pushreduce COMMAND`, which is the same as `pushreduce COMMAND`."""

from pushreduce.cli.main import main

if __name__ == "__main__":
    main()
