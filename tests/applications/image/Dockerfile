# tools/test-applications puts rootfs.tar next to a copy of this file. Each stage imitates the official image of its program.
FROM scratch AS base
ADD rootfs.tar /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

FROM base AS mariadb
RUN rm -rf /var/lib/mysql && install -d -o mysql -g mysql /var/lib/mysql /run/mysqld
COPY mariadb-entrypoint.sh healthcheck.sh /usr/local/bin/
VOLUME /var/lib/mysql
ENTRYPOINT ["mariadb-entrypoint.sh"]

FROM base AS wordpress
COPY wp-config.php /etc/wordpress/config-default.php
RUN sed -i 's|/var/www/html|/usr/share/wordpress|' /etc/apache2/sites-available/000-default.conf \
 && ln -sf /dev/stderr /var/log/apache2/error.log \
 && ln -sf /dev/stdout /var/log/apache2/access.log \
 && install -d -o www-data -g www-data /run/apache2 /run/lock/apache2 /var/lib/wordpress/wp-content/uploads
VOLUME /var/lib/wordpress/wp-content/uploads
STOPSIGNAL SIGWINCH
CMD ["sh", "-c", "rm -f /run/apache2/apache2.pid && . /etc/apache2/envvars && exec apache2 -DFOREGROUND"]

FROM base AS redis
RUN install -d -o redis -g redis /data
VOLUME /data
WORKDIR /data

FROM base AS rabbitmq
# The scripts in /usr/sbin only switch to the user rabbitmq.
ENV PATH=/usr/lib/rabbitmq/bin:$PATH HOME=/var/lib/rabbitmq RABBITMQ_LOGS=- LANG=C.UTF-8
RUN rm -rf /var/lib/rabbitmq && install -d -o rabbitmq -g rabbitmq /var/lib/rabbitmq \
 && echo 'loopback_users.guest = false' > /etc/rabbitmq/rabbitmq.conf
VOLUME /var/lib/rabbitmq
USER rabbitmq
CMD ["rabbitmq-server"]
