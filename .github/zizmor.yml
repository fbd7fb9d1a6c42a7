# Settings for zizmor, which audits the workflows for security problems.
rules:
  unpinned-uses:
    config:
      policies:
        # We already trust GitHub to run the jobs and the PyPA to host the package, so their own
        # actions follow a release tag or branch and get fixes automatically. An outdated copy of
        # the publishing action would reject the metadata that newer versions of hatchling write.
        actions/*: ref-pin
        pypa/gh-action-pypi-publish: ref-pin
        # Any other action must be pinned to a commit.
        "*": hash-pin
