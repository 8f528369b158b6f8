# The most common instance types of public clouds: CPUs and memory in GB, as listed by their vendors.
# LXD downloads a longer list every day; lxd-node uses only this file.
aws:
  t2.nano: {cpu: 1, mem: 0.5}
  t2.micro: {cpu: 1, mem: 1}
  t2.small: {cpu: 1, mem: 2}
  t2.medium: {cpu: 2, mem: 4}
  t2.large: {cpu: 2, mem: 8}
  m4.large: {cpu: 2, mem: 8}
  m4.xlarge: {cpu: 4, mem: 16}
  m5.large: {cpu: 2, mem: 8}
  m5.xlarge: {cpu: 4, mem: 16}
  m5.2xlarge: {cpu: 8, mem: 32}
  c4.large: {cpu: 2, mem: 3.75}
  c4.xlarge: {cpu: 4, mem: 7.5}
  c5.large: {cpu: 2, mem: 4}
  c5.xlarge: {cpu: 4, mem: 8}
  r4.large: {cpu: 2, mem: 15.25}
gce:
  f1-micro: {cpu: 0.2, mem: 0.6}
  g1-small: {cpu: 0.5, mem: 1.7}
  n1-standard-1: {cpu: 1, mem: 3.75}
  n1-standard-2: {cpu: 2, mem: 7.5}
  n1-standard-4: {cpu: 4, mem: 15}
  n1-standard-8: {cpu: 8, mem: 30}
  n1-highmem-2: {cpu: 2, mem: 13}
  n1-highcpu-2: {cpu: 2, mem: 1.8}
azure:
  Standard_A0: {cpu: 1, mem: 0.75}
  Standard_A1: {cpu: 1, mem: 1.75}
  Standard_A2: {cpu: 2, mem: 3.5}
  Standard_A3: {cpu: 4, mem: 7}
  Standard_A1_v2: {cpu: 1, mem: 2}
  Standard_A2_v2: {cpu: 2, mem: 4}
  Standard_D2_v3: {cpu: 2, mem: 8}
  Standard_D4_v3: {cpu: 4, mem: 16}
