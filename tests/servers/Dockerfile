FROM scratch
COPY busybox socketcall /bin/
RUN ["/bin/busybox", "--install", "-s", "/bin"]
