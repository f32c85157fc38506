version: "2"
run:
  timeout: 30m
formatters:
  enable: [gofmt, golines]
  settings:
    golines:
      max-len: 120
      reformat-tags: false
linters:
  default: none
  enable:
    - bodyclose
    - errcheck
    - errorlint
    - forbidigo
    - govet
    - ineffassign
    - makezero
    - misspell
    - revive
    - sloglint
    - staticcheck
    - unconvert
    - unused
    - usestdlibvars
  settings:
    errorlint:
      # io.ReaderAt and net/http hand out io.EOF and ErrAbortHandler themselves, never wrapped.
      comparison: false
      asserts: false
    forbidigo:
      forbid:
        # A test that sleeps is slow or flaky: use testing/synctest, a channel or a poll with a deadline.
        - pattern: ^time\.Sleep$
          msg: wait for the thing itself
    errcheck:
      exclude-functions:
        # A failed write to the terminal cannot be reported.
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
    staticcheck:
      checks: ["all", "-ST1000", "-ST1003", "-ST1016", "-ST1020", "-ST1021", "-ST1022", "-QF1001", "-QF1003", "-QF1008"]
    sloglint:
      # A line that is written with the context of a request has the request's id.
      context: scope
    revive:
      rules:
        - name: exported
          arguments: [disableStutteringCheck]
        - name: package-comments
        - name: unused-parameter
        - name: error-strings
        - name: receiver-naming
  exclusions:
    generated: lax
    paths:
      - gen/
    rules:
      - path: _test\.go
        linters: [errcheck, bodyclose]
      # S2 is a released format of batches, so its successor cannot replace it.
      - linters: [staticcheck]
        text: s2\.Encode is deprecated
      - path-except: ^services/
        linters: [sloglint]
      # "ErrFenced: the segment's replica is fenced" says what it is in fewer words.
      - linters: [revive]
        text: should be of the form
