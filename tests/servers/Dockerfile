FROM scratch
ARG TARGETARCH
COPY $TARGETARCH/ /bin/
COPY $TARGETARCH/busybox /opt/probe/cat
RUN ["/bin/busybox", "--install", "-s", "/bin"]
