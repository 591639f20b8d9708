name: Hardware report
description: Tell us how Quorate ran on your RDMA NICs or persistent memory, whether it worked or not.
title: "Hardware report: "
body:
  - type: markdown
    attributes:
      value: >
        Run `quorate bench HOST HOST HOST`, as "Test your hardware" in `docs/operating/rdma.md`
        describes. Its report includes your hosts' addresses, but no secrets.
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `quorate --version`, or the commit that you built.
    validations:
      required: true
  - type: textarea
    id: hardware
    attributes:
      label: Hardware and network
      description: >
        The NIC or memory module, and whatever the report can't see, such as the switch, PFC and
        ECN settings, or the cloud instance type.
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >
        Attach the report's directory as a .zip or .tar.gz file. If there is none, paste the output
        of `quorate bench`, and of `quorate doctor` on each host.
    validations:
      required: true
  - type: textarea
    id: comparison
    attributes:
      label: Other results
      description: >
        If something failed or was slow, it helps to know what `ib_write_lat` and `ib_write_bw`
        measure between the same hosts.
